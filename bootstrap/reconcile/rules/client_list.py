"""Parses the reply to `CLIENT LIST`."""

from __future__ import annotations

import re
from collections.abc import Mapping

ClientInfo = Mapping[str, str]
"""The fields of one connection."""


def parse_client_list(reply: object) -> list[ClientInfo]:
    """Return the connections in a reply. An error has none: the user may lack the permission."""
    if not isinstance(reply, str):
        return []
    return [dict(re.findall(r"(?<!\S)([\w-]+)=(\S*)", line)) for line in reply.splitlines()]
