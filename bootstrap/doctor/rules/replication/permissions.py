"""Finds servers that would refuse the commands of a failover. Sentinels show no sign of that until they try one."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Finding, Level
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.replication.roles import failover_risk_level
from valkey_bootstrap.doctor.rules.users import persist_users_actions


def check_sentinel_permissions(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find servers on which a Sentinel user lacks permissions."""
    by_server = evidence.sentinel_access
    for name, access in by_server.items():
        for user, rules in access.missing_rules.items():
            if not rules:
                continue
            affected = [
                node
                for node in evidence.nodes
                if node in by_server and by_server[node].missing_rules.get(user) == rules
            ]
            message = f"does not grant the Sentinel user {user} all permissions needed for a failover"
            repair = f"grant them: {evidence.config_command('ACL SETUSER', user, *rules, nodes=affected)}"
            finding = Finding(name, "sentinel-forbidden", message, repair, "ACL", (f"it lacks {' '.join(rules)}",))
            yield replace(finding, level=_missing_rules_level(evidence, rules), needs=persist_users_actions(evidence))


def _missing_rules_level(evidence: ReplicationEvidence, missing_rules: Collection[str]) -> Level:
    """Return ``warning`` if a replica is promoted even without these ACL rules."""
    needed = set(missing_rules)
    if "+multi" in needed:
        # Without MULTI, the commands run individually, so a denied one does not abort the others.
        needed -= {"+multi", "+config|rewrite", "+client|kill", "+exec"}
    if len(evidence.sentinels) == 1 and all(view.quorum == 1 for view in evidence.responding_sentinels.values()):
        needed.discard("+publish")
    return failover_risk_level(evidence) if needed else "warning"


def check_renamed_commands(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find renamed or disabled commands that Sentinels need. A Sentinel does not expose which new names it knows."""
    finding = partial(Finding, cause="command-renamed", setting="rename-command")
    for name, access in evidence.sentinel_access.items():
        for command in access.disabled:
            repair = (
                f"remove `rename-command {command}` from the configuration files, and restart the replicas; restart"
                " the primary only after `SENTINEL FAILOVER`, since it wipes them if it starts without its data"
            )
            level = _missing_rules_level(evidence, [f"+{command.lower()}"])
            yield finding(name, text=f"has {command} disabled, but a failover requires it", repair=repair, level=level)
        for command in access.renamed:
            message = f"has {command} renamed: a failover works only if the Sentinels know the new name"
            arguments = (evidence.primary_name, "rename-command", command)
            set_command = evidence.call_command(
                "SENTINEL SET", *arguments, nodes=list(evidence.responding_sentinels), raw_arg="<NAME>"
            )
            yield finding(
                name,
                text=message,
                repair=f"unless they already know it, pass it as <NAME>: {set_command}",
                level="warning",
            )
