"""What the logs of servers must not say."""

import re

TROUBLE = re.compile(r"Ignore stale message|configEpoch collision|Unhandled|assert", re.IGNORECASE)
"""What no server may log.

Nodes may be flagged as failing while a cluster forms: on a busy machine, some are silent for longer than the node
timeout of half a second. test_soak.py checks that none is on an idle one.
"""
