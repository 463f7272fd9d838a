"""Writes keys through a client library, and prints how many were read back correctly.

Usage: keys.py LIBRARY HOST PORT PREFIX KEYS. KEYS_PASSWORD and KEYS_USER hold the credentials, and KEYS_CA the path of
the CA certificate if TLS is used.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any

import anyio

CREDENTIALS: dict[str, Any] = {
    name: os.environ[variable]
    for name, variable in (("username", "KEYS_USER"), ("password", "KEYS_PASSWORD"))
    if variable in os.environ
}
TLS: dict[str, Any] = {"ssl": True, "ssl_ca_certs": os.environ["KEYS_CA"]} if "KEYS_CA" in os.environ else {}


def pairs(prefix: str, keys: int) -> Iterator[tuple[str, str]]:
    """Yield each key with its value."""
    for number in range(keys):
        yield f"{prefix}:{number}", f"value of {number}"


def round_trip(client: Any, prefix: str, keys: int) -> int:
    """Write and read back the keys with redis-py or valkey-py, which have the same interface."""
    with client:
        for name, value in pairs(prefix, keys):
            assert client.set(name, value) is True
        return sum(client.get(name) == value for name, value in pairs(prefix, keys))


async def round_trip_glide(host: str, port: int, prefix: str, keys: int) -> int:
    """Write and read back the keys with valkey-glide."""
    import glide

    # Otherwise the library prints to stdout when it has to wait.
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    credentials = glide.ServerCredentials(CREDENTIALS["password"], CREDENTIALS.get("username")) if CREDENTIALS else None
    config = glide.GlideClusterClientConfiguration([glide.NodeAddress(host, port)], credentials=credentials)
    client = await glide.GlideClusterClient.create(config)
    try:
        for name, value in pairs(prefix, keys):
            assert await client.set(name, value) == "OK"
        return sum([await client.get(name) == value.encode() for name, value in pairs(prefix, keys)])
    finally:
        await client.close()


def main() -> None:
    library, host, port, prefix, keys = sys.argv[1:]
    match library:
        case "redis-py":
            from redis.cluster import RedisCluster

            redis = RedisCluster(host=host, port=int(port), decode_responses=True, **CREDENTIALS, **TLS)
            matches = round_trip(redis, prefix, int(keys))
        case "valkey-py":
            from valkey.cluster import ValkeyCluster

            valkey = ValkeyCluster(host=host, port=int(port), decode_responses=True, **CREDENTIALS, **TLS)
            matches = round_trip(valkey, prefix, int(keys))
        case "valkey-glide":
            matches = anyio.run(round_trip_glide, host, int(port), prefix, int(keys))
        case _:
            sys.exit(f"no library {library}")
    print(matches)  # noqa: T201 -- what the test reads


if __name__ == "__main__":
    main()
