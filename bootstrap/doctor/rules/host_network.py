"""Reports changes around a managed cluster: its host has lost an address or its name, or its network was removed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction
from valkey_bootstrap.planning.addressing import lost_address_hint, lost_address_message, lost_bind_address_warning
from valkey_bootstrap.planning.subnets import removed_network_message

_STALE_HOST_SYMPTOMS = ("announce-host-unresolvable", "announced-unreachable")


def report_lost_address(evidence: Evidence) -> Finding:
    """Return the only finding. Others would be symptoms, and a server that is restarted for one stays down."""
    actions = [ManualAction(lost_address_hint(evidence.lost_address))]
    if evidence.not_running:
        actions.append(ManualAction(f"start the stopped nodes: {evidence.repair_command()}"))
    return Finding("", "server-no-address", lost_address_message(evidence.lost_address), needs=tuple(actions))


def report_lost_bind_address(evidence: Evidence, others: Sequence[Finding]) -> Finding:
    """Warn about a lost address that the running nodes do not need. It is an error if other errors need repairs.

    These may restart a server, so the address has to be restored first.
    """
    has_errors = any(finding.level == "error" for finding in others)
    return Finding(
        "",
        "server-no-address",
        lost_bind_address_warning(evidence.lost_address),
        level="error" if has_errors else "warning",
        needs=(ManualAction(lost_address_hint(evidence.lost_address)),),
    )


def check_removed_network(evidence: Evidence) -> Iterator[Finding]:
    if not evidence.network_removed:
        return
    error = evidence.start_error
    if error is not None and error.code == "subnet-taken":
        yield Finding("", "subnet-taken", error.message, error.cli_hint)
    message = removed_network_message(evidence.cluster)
    yield Finding("", "network-missing", message, needs=(CompleteFormation("recreate the network"),))


def with_stale_host(findings: Sequence[Finding], message: str, repair: str) -> tuple[Finding, ...]:
    """Name the cause and the repair in the findings about failed probes. Without such findings, add a warning."""
    actions = (ManualAction(repair),)
    if not any(finding.cause in _STALE_HOST_SYMPTOMS for finding in findings):
        return (*findings, Finding("", "announce-host-unresolvable", message, level="warning", needs=actions))
    explain = partial(replace, text=message, repair="", needs=actions)
    return tuple(explain(finding) if finding.cause in _STALE_HOST_SYMPTOMS else finding for finding in findings)
