"""Rejects servers that cannot join a cluster. `reconcile/rules/admission.py` determines the reasons."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.reconcile.clients import open_clients
from valkey_bootstrap.reconcile.nodes import Connect
from valkey_bootstrap.reconcile.rules.admission import (
    Rejection,
    RejectionKind,
    admit,
    announced_places,
    leads_elsewhere,
)
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers


async def refuse_unfit_servers(ctx: OperationContext[D], views: Views, *, by_shards: bool) -> None:
    """Raise a single error that lists every rejection of a planned server. For `by_shards`, see the admission rules."""
    plan = ctx.plan
    suspected = admit(plan, views, managed=ctx.deployment.runtime is not None, by_shards=by_shards)
    faults = await without_forwarded(suspected, plan.nodes, views, ctx.deployment.access.connect)
    if faults:
        raise refusal(faults, plan.name if ctx.deployment.runtime else "")


async def without_forwarded(
    faults: Sequence[Rejection], servers: Iterable[PlannedNode], views: Views, connect: Connect
) -> tuple[Rejection, ...]:
    """Drop the rejections of announced ports that are forwarded correctly. Each port is queried for its node id."""
    suspects = {fault.node for fault in faults if fault.kind == "port"}
    if not suspects:
        return tuple(faults)
    nodes = responding_servers(views)
    places = {node: announced_places(node, nodes[node.name]) for node in servers if node.name in suspects}
    async with open_clients(connect, {str(place): place for own in places.values() for place in own}) as clients:
        answers = await clients.poll_patiently()
    wrong = {node.name for node in places if leads_elsewhere(node, nodes[node.name], answers)}
    return tuple(fault for fault in faults if fault.kind != "port" or fault.node in wrong)


def refusal(faults: Sequence[Rejection], cluster: str = "") -> Conflict | NodeFailed:
    """Return a single error that lists the rejections of all nodes. `cluster` is "" for external servers."""
    texts: dict[str, list[str]] = {}
    for fault in faults:
        texts.setdefault(fault.node, []).append(fault.text)
    nodes = {node: "; ".join(own) for node, own in texts.items()}
    if len(nodes) == 1:
        [(node, text)] = nodes.items()
        message = f"{node} {text}"
    else:
        message = f"{len(nodes)} servers cannot be used"
    # The kind that comes first in `_ERROR_TEMPLATES` determines the code and the hint. Nodes that could not be queried
    # come first, because the other rejections may disappear once they respond.
    kind = min((fault.kind for fault in faults), key=list(_REFUSALS).index)
    affected = list(dict.fromkeys(fault.node for fault in faults if fault.kind == kind))
    code = _REFUSALS[kind].code
    hint = _refusal_hint(kind, affected, cluster)
    if kind in ("unreachable", "login", "protected"):
        return NodeFailed(message, code=code, nodes=nodes, hint=hint)
    return Conflict(message, code=code, nodes=nodes, hint=hint)


def _refusal_hint(kind: RejectionKind, affected: Sequence[str], cluster: str) -> str:
    """Return the hint for the nodes with this kind of rejection. `cluster` is "" for external servers."""
    usual = _REFUSALS[kind]
    if not cluster:
        # External servers are named by their addresses, which `status` accepts.
        return usual.hint.format(node=affected[0])
    node_flags = " ".join(f"--node {node}" for node in affected)
    restart = f"`valkey-bootstrap restart {cluster} {node_flags}`"
    if kind == "unreachable":
        return f"restart what hangs: {restart}"
    if kind == "login":
        return f"a restart restores users and passwords unless `ACL SAVE` stored others: {restart}"
    if usual.code in ("not-empty", "other-shards"):
        return f"see what is wrong: `valkey-bootstrap doctor {cluster}`"
    return usual.hint


class _Refusal(NamedTuple):
    """The code and hint of an error. In the hint, ``{node}`` is replaced by the first affected server."""

    code: str
    hint: str


_OTHER_CLUSTER = (
    "see its cluster: `valkey-bootstrap status {node}`; to use the server for another one, reset it first with "
    "`CLUSTER RESET`, which can delete its data"
)

_REFUSALS: Mapping[RejectionKind, _Refusal] = {
    "login": _Refusal(code="login-failed", hint="give the password with --password-file or VALKEY_BOOTSTRAP_PASSWORD"),
    "protected": _Refusal(
        code="protected-mode",
        hint="start them with a password, and give it with --password-file; "
        "or in a safe network with `protected-mode no`",
    ),
    "unreachable": _Refusal(code="unreachable", hint="start the servers, or correct the addresses"),
    "mode": _Refusal(code="no-cluster-mode", hint="start the servers with `cluster-enabled yes`"),
    "version": _Refusal(code="server-too-old", hint="use Valkey 7.2 or newer, or Redis 7.0"),
    "clash": _Refusal(code="incompatible-servers", hint="use either Valkey or Redis on all nodes"),
    "copy": _Refusal(
        code="same-node-id",
        hint="stop these servers, delete the `nodes.conf` in the directory of each, and start them again",
    ),
    "twice": _Refusal(code="same-node-twice", hint="give every server once"),
    "loopback": _Refusal(
        code="loopback-address",
        hint="give an address at which the other nodes reach it; `ip -4 address` lists the addresses of this machine",
    ),
    "port": _Refusal(
        code="announced-port-differs",
        hint="give the address and port at which the other nodes reach it, or announce a port that is forwarded to it",
    ),
    "shard": _Refusal(
        code="other-shards", hint="name the shards as they are: `valkey-bootstrap status {node}` shows them"
    ),
    "keys": _Refusal(
        code="not-empty", hint="use empty servers; to see what these belong to: `valkey-bootstrap status {node}`"
    ),
    "functions": _Refusal(
        code="not-empty", hint="use empty servers; `FUNCTION FLUSH` deletes functions that are not needed any more"
    ),
    "slots": _Refusal(code="not-empty", hint=_OTHER_CLUSTER),
    "peers": _Refusal(code="not-empty", hint=_OTHER_CLUSTER),
}
