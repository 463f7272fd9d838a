"""Repairs a server's cluster state file, `nodes.conf`, before the server restarts."""

from __future__ import annotations

import re

_NODE_ID_BYTES = 40
_SHARD = rb"(?<=,shard-id=)[0-9a-f]{40}\b"
_ZONE = rb",availability-zone=[^, ]*"


def repair_shard_ids(content: bytes) -> bytes:
    """Return a `nodes.conf` in which every replica has the shard id of its primary.

    Shard ids converge a few seconds after a cluster is created. A server that is stopped earlier has inconsistent ids
    in its file, and Valkey before 8.1.3 refuses to start with it: "corrupted cluster config file" (valkey-io/valkey
    issue 2171). Later versions apply the same repair themselves.
    """
    lines = content.splitlines(keepends=True)
    shards = {}
    for line in lines:
        shard = re.search(_SHARD, line)
        if shard:
            shards[line[:_NODE_ID_BYTES]] = shard[0]
    for index, line in enumerate(lines):
        # Id, address with the shard id, flags, and the id of the primary or "-".
        _, _, _, primary, *_ = [*line.split(b" ", 4), b"", b"", b"", b""]
        if primary in shards:
            lines[index] = re.sub(_SHARD, shards[primary], line, count=1)
    return b"".join(lines)


def strip_availability_zones(content: bytes) -> bytes:
    """Return a `nodes.conf` without the availability zones that Valkey 9.1 writes, which crash older servers.

    Servers that support zones relearn them from the pings of other nodes.
    """
    return re.sub(_ZONE, b"", content)
