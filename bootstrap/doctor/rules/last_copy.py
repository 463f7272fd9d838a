"""Finds a server that would lose its keys in the full sync that repairing its link or role triggers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, RepairAction, Turn
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.views import responding_servers

_FAR_MORE = 2
"""A replica with more than this many times its primary's keys is not merely lagging."""


PromotionFactory = Callable[[str, str], RepairAction]
"""Takes the advice and a server name, and returns the action that promotes that server."""


def last_copy(
    evidence: Evidence, primary_name: str, unlinked: Collection[str], take_over: PromotionFactory
) -> Iterator[Finding]:
    """Compare a primary's key count with those of the disconnected servers in its shard. All of them must respond."""
    nodes = responding_servers(evidence.views)
    primary = nodes[primary_name]
    fuller = [name for name in unlinked if nodes[name].key_count > _FAR_MORE * primary.key_count]
    if not fuller:
        return
    name = max(fuller, key=lambda each: nodes[each].key_count)
    copy = nodes[name]
    keys = plural(copy.key_count, "key")
    words = f"has {keys}, but the primary {primary_name} only {primary.key_count}: a full sync deletes them"

    # Case 1: the primary is empty.
    if not primary.keys:
        need = take_over("unless they were deleted on purpose, let it take over first", name)
    # Case 2: the primary is behind its replica, so it has restarted without its latest data.
    elif copy.role == "replica" and copy.synced and primary.offset < copy.offset:
        loss = f"give up what was written to {primary_name} since its restart"
        need = take_over(f"let it take over first, and {loss}", name)
    # Case 3: clients may have deleted the keys.
    else:
        need = ManualAction("if they still count, stop here and save them; the next steps give them up", Turn.RESCUE)
    yield Finding(name, "last-copy", words, needs=(need,))
