"""Plans how a cluster recovers from dead nodes: which replicas are promoted, and which keys are lost."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.rules.cluster.processes import repair_of_files
from valkey_bootstrap.doctor.rules.cluster.slot_owners import former_ids
from valkey_bootstrap.operations.advice.goal import DeadNode
from valkey_bootstrap.operations.advice.predicted_views import (
    after_forgetting,
    after_meeting,
    after_reset,
    after_takeover,
)
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.operations.reshape.requests import RemoveNodes
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.slots import common, expand, slots_text
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.rules.commands import Meet
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

_STALE_FACTOR = 2
"""A server with more than this many times the keys of the current owners is not treated as a stale copy of them."""


@dataclass(slots=True)
class Replacement:
    """Plans the steps that replace dead nodes, and tracks the resulting state.

    `failover` and `remove-node` are preferred, because they wait for their effect and verify it. If they would refuse
    to run, the plan uses raw server commands, and `start` or `form` does the rest.

    Args:
        views: the predicted views after the steps so far.
        is_complete: whether the steps end with a verified cluster.
        blocker: why the plan cannot continue, or "" if it can.
    """

    evidence: Evidence
    rehearsal: PreflightCheck
    views: Views
    texts: list[str] = field(default_factory=list)
    is_complete: bool = False
    obstacle: str = ""

    def plan(self, dead: Sequence[DeadNode]) -> None:
        for node in dead:
            if node.successor:
                self._take_over(node, only_one=len(dead) == 1)
        damaged = [node for node in dead if self.evidence.lost_files.get(node.name) == "damaged"]
        if damaged:
            self._give_up_damaged(damaged)
        elif self.evidence.cluster or not self._remove(dead):
            self._forget(dead)
            self._settle_servers_without_identity(dead)

    def _take_over(self, node: DeadNode, *, only_one: bool) -> None:
        evidence = self.evidence
        # Given the dead primary's name, `failover` also copes with a replica having been promoted in the meantime.
        if only_one and node.name and self.rehearsal.may_fail_over(node.name, self.views):
            command = evidence.command("failover", node.name)
        else:
            command = evidence.call("CLUSTER FAILOVER TAKEOVER", nodes=[node.successor])
        replica = responding_servers(evidence.views).get(node.successor)
        if replica is not None and replica.synced:
            words = f"let {node.successor} take over, and give up the writes that it has not received"
        else:
            words = f"let {node.successor} take over, and give up the writes since its last start"
        if self.texts:
            # The earlier takeovers may have given the cluster its majority back.
            words = f"unless it was elected meanwhile, {words}"
        self.texts.append(f"{self._if_gone([node])}{words}: {command}")
        self.views = after_takeover(self.views, node.id, node.successor)

    def _if_gone(self, dead: Sequence[DeadNode]) -> str:
        """Return the condition that prefixes a step if the user might still bring these servers back."""
        names = [node.name for node in dead if node.name]
        if self.evidence.cluster or not names:
            return ""
        verb = "is" if len(names) == 1 else "are"
        if _is_minority(self.evidence.views):
            return f"if {listing(names)} {verb} gone for good, and the network is not just split, "
        return f"if {listing(names)} {verb} gone for good, "

    def _remove(self, dead: Sequence[DeadNode]) -> bool:
        """Add a `remove-node` step if possible, and return whether it was added."""
        nodes = responding_servers(self.views).values()
        # `remove-node` would give the slots to primaries that already own some, leaving an empty server unused.
        has_spare = any(view.myself.role == "primary" and not view.myself.slots for view in nodes)
        if has_spare or not all(node.name for node in dead):
            return False
        request = RemoveNodes(tuple(node.name for node in dead), lose_data=any(node.loses_keys for node in dead))
        if not self.rehearsal.may_remove(request, self.views):
            return False
        words = "remove it" if len(dead) == 1 else "remove them"
        self._add_removal(f"{self._if_gone(dead)}{words}{_giving_up(dead)}", request, dead)
        return True

    def _add_removal(self, words: str, request: RemoveNodes, dead: Sequence[DeadNode]) -> None:
        self.texts.append(f"{words}: {self.evidence.command(*request.words)}")
        names = {node.name for node in dead}
        staying = {name: view for name, view in self.views.items() if name not in names}
        self.views = after_forgetting(staying, {node.id for node in dead})
        self.is_complete = True

    def _give_up_damaged(self, damaged: Sequence[DeadNode]) -> None:
        """Plan for managed servers whose corrupt files hold the only copy of their keys. `start` rejects them."""
        names = tuple(node.name for node in damaged)
        again = "and run the doctor again once it has started"
        self.texts += [f"{repair_of_files(self.evidence, name)}, {again}" for name in names]
        request = RemoveNodes(names, fewer_replicas=True, lose_data=True)
        if not self.rehearsal.may_remove(request, self.views):
            self.obstacle = f"`start` refuses the damaged files of {listing(names)}"
            return
        words = f"only if that fails, delete {listing(names)} with all files{_giving_up(damaged)}"
        self._add_removal(words, request, damaged)
        count = ("--count", str(len(names))) if len(names) > 1 else ()
        self.texts.append(f"add an empty primary for each: {self.evidence.command('add-node', '--primary', *count)}")

    def _forget(self, dead: Sequence[DeadNode]) -> None:
        for node in dead:
            # `start` and `form` automatically forget a server's former id, unless it owns slots.
            if self._is_former_id(node) and not (node.loses_keys or node.heir):
                continue
            self._release_orphans(node)
            forget = self.evidence.call("CLUSTER FORGET", node.id, nodes=self._knowing(node, dead))
            words = f"make every node forget {node.label}{_giving_up([node])}"
            self.texts.append(f"{self._if_gone([node])}{words}: {forget}")
        names = {node.name for node in dead if not self.evidence.cluster}
        staying = {name: view for name, view in self.views.items() if name not in names}
        self.views = after_forgetting(staying, {node.id for node in dead})

    def _is_former_id(self, node: DeadNode) -> bool:
        if node.name:
            return False
        ports = {0, *(where.meet.port for where in self.evidence.nodes.values())}
        lines = [view.peers[node.id] for view in responding_servers(self.views).values() if node.id in view.peers]
        return all(line.faults and line.address.port in ports for line in lines)

    def _release_orphans(self, node: DeadNode) -> None:
        """Reset a dead node's replicas. A replica refuses to forget its primary, even one without slots."""
        for name, view in responding_servers(self.views).items():
            if view.myself.primary == node.id:
                reset = self.evidence.call("CLUSTER RESET SOFT", nodes=[name])
                self.texts.append(f"empty {name}, which still follows {node.label}, and has old keys: {reset}")
                self.views = after_reset(self.views, name)

    def _knowing(self, node: DeadNode, dead: Sequence[DeadNode]) -> list[str]:
        """Return the nodes that know a dead node. Currently unresponsive nodes are assumed to know it."""
        nodes = responding_servers(self.views)
        gone = {each.name for each in dead}
        return [name for name in self.views if name not in gone and (name not in nodes or node.id in nodes[name].peers)]

    def _settle_servers_without_identity(self, dead: Sequence[DeadNode]) -> None:
        """Plan for the servers from `find_former_ids`. `form` rejects a non-member server that has keys."""
        heirs = {node.heir for node in dead}
        for name in former_ids(responding_servers(self.evidence.views)):
            if name in heirs:
                self._introduce(name)
            else:
                self._empty(name)

    def _introduce(self, name: str) -> None:
        nodes = responding_servers(self.views)
        member = max((each for each in nodes if each != name), key=lambda each: len(nodes[each].peers))
        where = Address(self.evidence.nodes[name].meet.host, nodes[name].myself.address.port)
        meet = self.evidence.call(*Meet(member, name, where, nodes[name].myself.bus_port).command, nodes=[member])
        self.texts.append(f"introduce {name} with its keys: {meet}")
        self.views = after_meeting(self.views, member, name)

    def _empty(self, name: str) -> None:
        nodes = responding_servers(self.views)
        own = nodes.pop(name)
        owners = [each for each, view in nodes.items() if common(view.myself.slots, own.myself.slots)]
        theirs = sum(nodes[each].key_count for each in owners)
        keys = plural(own.key_count, "key")
        if own.key_count > _STALE_FACTOR * theirs:
            self.obstacle = f"{name} has {keys}, and the nodes that own their slots only {theirs}: decide which count"
            return
        flush = self.evidence.call("FLUSHALL", nodes=[name])
        reset = self.evidence.call("CLUSTER RESET SOFT", nodes=[name])
        self.texts.append(f"delete the {keys} of {name}, an old copy of {listing(owners)}: {flush}, then {reset}")
        self.views = after_reset(self.views, name)


def _giving_up(dead: Sequence[DeadNode]) -> str:
    slots = expand(pair for node in dead if node.loses_keys for pair in node.slots)
    if not slots:
        return ""
    return f", and give up the keys of {slots_text(slots)}, which no other node has"


def _is_minority(views: Views) -> bool:
    """Return whether most slot owners are unresponsive.

    In a network partition, the other side then has the majority: it keeps running and replaces the primaries on this
    side.
    """
    nodes = responding_servers(views).values()
    owners = {peer.id for view in nodes for peer in view.peers.values() if peer.slots}
    return 2 * len(owners - {view.id for view in nodes}) > len(owners)
