"""Messages that must not appear in server logs."""

import re

FORBIDDEN_LOG_PATTERN = re.compile(r"Ignore stale message|configEpoch collision|Unhandled|assert", re.IGNORECASE)
"""Matches messages that no server may log.

Nodes may be flagged as failing while a cluster forms: on a busy machine, some are unresponsive for longer than the node
timeout of half a second. test_soak.py checks that this does not happen on an idle machine.
"""
