"""Derives from a node's configuration one that a server can validate without any effect outside its own directory.

With it, the server has nowhere to listen, so it exits as soon as it has accepted everything else.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.planning.addressing import LOOPBACK
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.reserved_settings import RESERVED_SETTINGS
from valkey_bootstrap.planning.secret_values import is_concealed
from valkey_bootstrap.planning.sentinel_file import sentinel_setting_args
from valkey_bootstrap.planning.server_config import ConfigLine, render_config
from valkey_bootstrap.planning.settings import FILE_SETTINGS
from valkey_bootstrap.redaction import is_secret_name

_EXTERNAL_SUFFIXES = ("unixsocket", "-file", "-dir", "-path", "-script", "-port")
"""How the names of settings end that refer to a path or open a listener."""

_REPLACED_VALUES = {"port": "0", "tls-port": "0", "dir": ".", "logfile": ""}

_LOG_SETTINGS = (("loglevel", "notice"), ("syslog-enabled", "no"))
"""These come last, so that the user's values are validated, but have no effect."""

_LISTENS_LAST = (7, 2, 0)
"""Older servers exit before they read their ACL file and their modules' settings."""


def can_probe_extensions(plan: Plan) -> bool:
    """Return whether the probe can judge what modules may extend: the commands in ACL rules, and dotted settings."""
    return not plan.modules and plan.server.version >= _LISTENS_LAST


def omitted_settings(plan: Plan, node: PlannedNode) -> list[str]:
    """Return the names of the user's settings that the probe of this node leaves out."""
    settings = {key: value for key, value in node.settings if key not in RESERVED_SETTINGS}
    if node.sentinel:
        settings |= plan.spec.sentinel_settings
    return [key for key, value in settings.items() if _must_omit(key, value, plan)]


def _must_omit(key: str, value: str, plan: Plan) -> bool:
    if is_secret_name(key) or is_concealed(value):
        return True
    if "." in key and not can_probe_extensions(plan):
        return True
    if key in FILE_SETTINGS:
        return False  # the server accepts only names within its directory
    return key.endswith(_EXTERNAL_SUFFIXES) or "/" in value


def render_probe_config(plan: Plan, node: PlannedNode, extra: Sequence[ConfigLine] = ()) -> bytes:
    omitted = omitted_settings(plan, node)
    settings = [(key, _REPLACED_VALUES.get(key, value)) for key, value in node.settings if key not in omitted]
    # A symbol, such as the address of the engine's host, has no value yet.
    settings = [(key, value) for key, value in settings if not (key in RESERVED_SETTINGS and "${" in value)]
    lines = [*extra, *_LOG_SETTINGS]
    if node.sentinel:
        name = plan.spec.discovery.primary_name
        requested = {key: value for key, value in plan.spec.sentinel_settings.items() if key not in omitted}
        # The settings need a primary. The Sentinel exits before it connects there.
        lines.append(("sentinel", "monitor", name, LOOPBACK, "1", "1"))
        lines += [("sentinel", *args) for args in sentinel_setting_args(name, requested)]
    return render_config(replace(node, settings=tuple(settings), modules=()), lines)
