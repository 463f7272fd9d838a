"""Gathers the evidence about a cluster: what every node reports, and whether its addresses answer from every place."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import anyio

from valkey_bootstrap.doctor.ask import read_barred, read_node_details, read_wrong_logins
from valkey_bootstrap.doctor.dial import choose_dials, dial_all, targets
from valkey_bootstrap.doctor.evidence import Evidence, NodeDetails
from valkey_bootstrap.doctor.rules.copies import differences
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.probe import read_holders, refused_writes
from valkey_bootstrap.reconcile.rules.agreement import Agreement, DoubtKind, agree
from valkey_bootstrap.reconcile.rules.verdict import judge
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.reconcile.rules.writes import only_reads
from valkey_bootstrap.runtimes.base import Vantage

SETTLE_SECONDS = 1.5
"""Seconds before unhealthy nodes are asked again. Handshakes and flags that end by themselves end within this time."""

GOSSIP_SECONDS: Mapping[DoubtKind, float] = {"unknown": 5.0, "state": 6.0, "address": 6.0, "belief": 8.0}
"""Doubt -> seconds for which nodes are asked again while they lack news of each other, as in a new cluster.

A Redis node announces a new role only with its next pings: up to 7.5 seconds later on a busy machine. A primary that
had lost the majority reports ok up to 5 seconds later (`CLUSTER_MAX_REJOIN_DELAY`). What lasts longer is a fault.
"""


def _refused(details: Mapping[str, NodeDetails]) -> Iterator[str]:
    """Describe the commands that nodes refused. Managed services rename some commands."""
    refusals: dict[tuple[str, str], list[str]] = {}
    for name, each in details.items():
        for command, reply in each.refused.items():
            refusals.setdefault((command, reply), []).append(name)
    for (command, reply), names in refusals.items():
        yield f"`{command}`, which {listing(names, 3)} refused: {reply}"


async def gather_reports(clients: Clients, known: Evidence) -> Evidence:
    """Gather only what the nodes report. The nodes of an unhealthy cluster are asked again after a pause."""
    found = await _ask_nodes(clients, known)
    if not (found.refusals or differences(found.views)):
        return found
    # The details show why, and which other nodes have the same settings.
    return replace(found, details=await read_node_details(clients, answering_nodes(found.views)))


async def _ask_nodes(clients: Clients, known: Evidence) -> Evidence:
    """Add what the nodes report about each other, and which of them refuse writes.

    They are asked once if it is known what they reported before.
    """
    began = anyio.current_time()
    before = known.before
    while True:
        views = await clients.poll()
        refusals = await refused_writes(clients, views)
        read_only = only_reads(refusals, views, known.watcher)
        if read_only:
            refusals = {}
        agreement = judge(views, known.announced, refusals, before)
        seconds = _seconds_to_keep_asking(agreement)
        is_fine = agreement.healthy and not differences(views)
        if is_fine or known.before or (before and anyio.current_time() - began > seconds):
            break
        before = views
        await anyio.sleep(SETTLE_SECONDS)
    holders = await read_holders(clients, views)
    untried = known.untried
    if read_only:
        untried = (f"to write: {known.watcher} may not write on any primary", *untried)
    return replace(known, views=views, before=before, refusals=refusals, holders=holders, untried=untried)


def _seconds_to_keep_asking(agreement: Agreement) -> float:
    if agreement.of("silent"):
        return SETTLE_SECONDS
    kinds = {doubt.kind for doubt in agreement.doubts}
    if not agreement.only(*GOSSIP_SECONDS):
        # Other doubts explain these two.
        kinds -= {"state", "address"}
    gossip_waits = [seconds for kind, seconds in GOSSIP_SECONDS.items() if kind in kinds]
    return min(gossip_waits, default=SETTLE_SECONDS)


def _without_link(views: Views, agreement: Agreement) -> dict[str, str]:
    """Return the replicas whose replication link is down, each with its primary. Both of them answer."""
    nodes = answering_nodes(views)
    names = {view.id: name for name, view in nodes.items()}
    unlinked = {doubt.node: nodes[doubt.node].myself.primary for doubt in agreement.of("replication")}
    return {name: names[primary] for name, primary in unlinked.items() if primary in names}


async def gather(clients: Clients, known: Evidence, vantages: Sequence[Vantage], reporter: Reporter) -> Evidence:
    """Ask every node, and dial its addresses from every place. Nothing is changed.

    This takes about a second, and longer if something does not answer.
    """
    total = len(known.nodes)
    with reporter.phase("ask", f"Asking {plural(total, 'node')}", f"Asked {plural(total, 'node')}"):
        found = await _ask_nodes(clients, known)
        views = found.views
        agreement = agree(views)
        details = await read_node_details(clients, answering_nodes(views))
        replicas = _without_link(views, agreement)
        barred = await read_barred(clients, replicas, details)
        wrong_logins = await read_wrong_logins(clients, replicas)
    unlinked = [(doubt.node, doubt.about) for doubt in agreement.of("link", "unknown", "flag")]
    running = {name for name, server in found.servers.items() if server.state in ("running", "paused")}
    places = [each for each in vantages if not each.node or each.node in running]
    with reporter.phase("dial", "Testing connections", "Tested connections") as phase:
        encryption = found.credentials.tls_context()
        dials = await dial_all(choose_dials(targets(found.nodes, views), places, unlinked), encryption)
        phase.done_title = f"Tested {plural(len(dials), 'connection')}"
    stopped = (f"from inside {each.node}: its server does not run" for each in vantages if each not in places)
    untried = (*found.untried, *stopped, *_refused(details))
    return replace(found, dials=dials, details=details, barred=barred, wrong_logins=wrong_logins, untried=untried)
