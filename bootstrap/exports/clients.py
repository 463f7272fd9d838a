"""Generates a snippet for a client library that connects to a cluster, writes a key and reads it back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Literal, get_args

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.exports import golang, java, javascript, python
from valkey_bootstrap.exports.client_access import ClientAccess, Reachable, make_client_access
from valkey_bootstrap.planning.addressing import Audience
from valkey_bootstrap.planning.plan import Plan

Client = Literal["redis-py", "valkey-py", "node-redis", "ioredis", "iovalkey", "go-redis", "jedis", "lettuce", "glide"]
CLIENTS: tuple[Client, ...] = get_args(Client)


def snippet(client: Client, source: ClientAccess | Plan | Reachable, audience: Audience = "host") -> str:
    """Return a runnable snippet that uses a cluster through a client library.

    In ``sentinel`` mode, the snippet queries the Sentinels for the primary. In ``standalone`` mode, it connects to the
    primary of a `Status`, or else to the first server.

    Args:
        client: the library.
        source: a `Plan`, a `ClientAccess` with connection details, or the `Status` of a running cluster, which is
            what `Reachable` stands for.
        audience: where the snippet runs: on this machine (``host``), or on the servers' network (``network``). This has
            no effect on a `ClientAccess`, whose addresses are for one audience.

    Raises:
        UsageError: the library is unknown or does not support Sentinel, or this audience cannot reach the nodes.
    """
    access = source if isinstance(source, ClientAccess) else make_client_access(source, audience)
    return "\n".join([*snippet_lines(client, access), ""])


def snippet_lines(client: Client, access: ClientAccess) -> list[str]:
    render = _RENDERERS.get(client)
    if render is None:
        raise UsageError(
            f"the client library {client!r} is not supported", code="no-such-client", hint=f"use {', '.join(CLIENTS)}"
        )
    return render(access)


_RENDERERS: Mapping[Client, Callable[[ClientAccess], list[str]]] = {
    "redis-py": partial(python.render_redis_py, python.REDIS_PY),
    "valkey-py": partial(python.render_redis_py, python.VALKEY_PY),
    "node-redis": javascript.render_node_redis,
    "ioredis": partial(javascript.render_ioredis, "ioredis"),
    "iovalkey": partial(javascript.render_ioredis, "iovalkey"),
    "go-redis": golang.render_go_redis,
    "jedis": java.render_jedis,
    "lettuce": java.render_lettuce,
    "glide": python.render_glide,
}
