"""Finds servers that would refuse the commands of a failover. Sentinels show no sign of that until they try one."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Finding, Level
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.replication.roles import unready_level
from valkey_bootstrap.doctor.rules.users import keeping_users


def forbidden_sentinels(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find servers on which a Sentinel user lacks permissions."""
    by_server = evidence.sentinel_access
    for name, access in by_server.items():
        for user, rules in access.lacking.items():
            if not rules:
                continue
            alike = [
                each for each in evidence.nodes if each in by_server and by_server[each].lacking.get(user) == rules
            ]
            words = f"does not allow the Sentinels' user {user} all that a failover needs"
            repair = f"allow it: {evidence.change('ACL SETUSER', user, *rules, nodes=alike)}"
            finding = Finding(name, "sentinel-forbidden", words, repair, "ACL", (f"it lacks {' '.join(rules)}",))
            yield replace(finding, level=_level(evidence, rules), needs=keeping_users(evidence))


def _level(evidence: ReplicationEvidence, lacking: Collection[str]) -> Level:
    """Return ``warning`` if a replica is promoted even without these ACL rules."""
    needed = set(lacking)
    if "+multi" in needed:
        # Without MULTI, the commands run individually, so a denied one does not abort the others.
        needed -= {"+multi", "+config|rewrite", "+client|kill", "+exec"}
    if len(evidence.sentinels) == 1 and all(view.quorum == 1 for view in evidence.answering_sentinels.values()):
        needed.discard("+publish")
    return unready_level(evidence) if needed else "warning"


def renamed_commands(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find renamed or disabled commands that Sentinels need. A Sentinel does not expose which new names it knows."""
    finding = partial(Finding, cause="command-renamed", setting="rename-command")
    for name, access in evidence.sentinel_access.items():
        for command in access.disabled:
            repair = (
                f"remove `rename-command {command}` from the configuration files, and restart the replicas; restart"
                " the primary only after `SENTINEL FAILOVER`, since it empties them if it starts without its data"
            )
            level = _level(evidence, [f"+{command.lower()}"])
            yield finding(name, text=f"has {command} disabled, which a failover needs", repair=repair, level=level)
        for command in access.renamed:
            words = f"has {command} renamed: a failover works only if the Sentinels know the new name"
            arguments = (evidence.primary_name, "rename-command", command)
            tell = evidence.call("SENTINEL SET", *arguments, nodes=list(evidence.answering_sentinels), last="<NAME>")
            yield finding(name, text=words, repair=f"unless they know it, pass it for <NAME>: {tell}", level="warning")
