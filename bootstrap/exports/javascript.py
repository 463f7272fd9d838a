"""Generates snippets for the JavaScript clients node-redis, ioredis and iovalkey."""

from __future__ import annotations

from functools import partial

from valkey_bootstrap.exports.client_access import (
    CONNECT_TIMEOUT_SECONDS,
    TOPOLOGY_REFRESH_SECONDS,
    ClientAccess,
    tls_files,
)
from valkey_bootstrap.exports.text import (
    CONNECT_TIMEOUT_COMMENT,
    PASSWORD_VARIABLE,
    indented,
    path_expression,
    required_files_comment,
    string_literal,
)
from valkey_bootstrap.planning.addressing import Address

_CONNECT_TIMEOUT = f"connectTimeout: {CONNECT_TIMEOUT_SECONDS * 1000}"
_IOREDIS_CONNECT_TIMEOUT = (f"// {CONNECT_TIMEOUT_COMMENT}", f"{_CONNECT_TIMEOUT},")

_IOREDIS_RECONNECT = (
    'client.on("error", (error) => {',
    "  console.error(error.message);",
    "  // Connect again: the client gives up if it detects a failover while it is reconnecting.",
    '  if (error.message === "Connection is closed.") setImmediate(() => client.connect().catch(() => {}));',
    "});",
)

_NODE_REDIS_FACTORIES = {"cluster": "createCluster", "standalone": "createClient", "sentinel": "createSentinel"}

_path_expr = partial(path_expression, read_variable="process.env.{}")


def render_node_redis(access: ClientAccess) -> list[str]:
    """Return a snippet for node-redis, whose package is called redis."""
    options = {"cluster": _node_redis_cluster, "standalone": _node_redis_standalone, "sentinel": _node_redis_sentinel}
    factory = _NODE_REDIS_FACTORIES[access.discovery.mode]
    return [
        *_preamble(access),
        f'const {{ {factory} }} = require("redis");',
        "",
        *_client_declaration(factory, options[access.discovery.mode](access)),
        "// Without a listener, a lost connection crashes the process.",
        'client.on("error", (error) => console.error(error.message ?? error));',
        *_main_function(setup=["await client.connect();"], teardown="client.isOpen && client.destroy()"),
    ]


def _node_redis_cluster(access: ClientAccess) -> list[str]:
    nodes = [f"{{ socket: {_host_and_port(address)} }}," for address in access.addresses]
    return [
        *_array("rootNodes", nodes),
        "// Reload the slots as soon as a node is lost, instead of after five seconds.",
        "topologyRefreshOnReconnectionAttemptStrategy: 100,",
        # Root node options apply only to slot discovery. These apply to all connections.
        *_object("defaults", _node_redis_failover_options(access)),
        *_object("nodeAddressMap", _address_map(access)),
    ]


def _node_redis_standalone(access: ClientAccess) -> list[str]:
    socket = _node_redis_socket(access, *_address_members(access.addresses[0]))
    return [*socket, *_auth_options(access)]


def _node_redis_sentinel(access: ClientAccess) -> list[str]:
    sentinel_options = [
        "// Skip a dead or frozen Sentinel. The pings keep idle connections from timing out.",
        *_node_redis_socket(access, _CONNECT_TIMEOUT, "socketTimeout: 2000"),
        "pingInterval: 500,",
    ]
    if access.discovery.sentinel_auth:
        sentinel_options.append(f"password: {_password_expr(access)},")
    return [
        f"name: {string_literal(access.discovery.primary_name)},",
        *_array("sentinelRootNodes", [f"{_host_and_port(address)}," for address in access.addresses]),
        *_object("sentinelClientOptions", sentinel_options),
        *_object("nodeClientOptions", _node_redis_failover_options(access)),
        *_object("nodeAddressMap", _address_map(access)),
    ]


def _node_redis_failover_options(access: ClientAccess) -> list[str]:
    """Return the options for connections to servers that can fail over."""
    return [*_auth_options(access), f"// {CONNECT_TIMEOUT_COMMENT}", *_node_redis_socket(access, _CONNECT_TIMEOUT)]


def _node_redis_socket(access: ClientAccess, *properties: str) -> list[str]:
    """Return the `socket` option with these properties and those of TLS."""
    members = list(properties)
    if access.credentials.tls:
        members += ["tls: true", *_tls_members(access)]
    return _connection_object("socket", members, access)


def render_ioredis(module: str, access: ClientAccess) -> list[str]:
    """Return a snippet for ioredis or iovalkey. Both libraries have the same interface."""
    renderers = {"cluster": _ioredis_cluster, "standalone": _ioredis_standalone, "sentinel": _ioredis_sentinel}
    client_class = "Cluster" if access.discovery.cluster_mode else "Redis"
    return [
        *_preamble(access),
        f"const {{ {client_class} }} = require({string_literal(module)});",
        "",
        *renderers[access.discovery.mode](access),
        *_main_function(setup=[], teardown="client.disconnect()"),
    ]


def _ioredis_cluster(access: ClientAccess) -> list[str]:
    nodes = f"const nodes = [{', '.join(map(_host_and_port, access.addresses))}];"
    connection = [*_IOREDIS_CONNECT_TIMEOUT, *_auth_options(access), *_ioredis_tls(access)]
    options = [
        "// Reload the slots regularly, because a frozen primary causes no error.",
        f"slotsRefreshInterval: {TOPOLOGY_REFRESH_SECONDS * 1000},",
        *_object("redisOptions", connection),
        *_object("natMap", _address_map(access)),
    ]
    return [nodes, "const client = new Cluster(nodes, {", *indented(options, "  "), "});"]


def _ioredis_standalone(access: ClientAccess) -> list[str]:
    options = [f"{member}," for member in _address_members(access.addresses[0])]
    return _client_declaration("new Redis", [*options, *_auth_options(access), *_ioredis_tls(access)])


def _ioredis_sentinel(access: ClientAccess) -> list[str]:
    options = [
        f"name: {string_literal(access.discovery.primary_name)},",
        *_array("sentinels", [f"{_host_and_port(address)}," for address in access.addresses]),
        *_IOREDIS_CONNECT_TIMEOUT,
        "// If a Sentinel is frozen, move on to the next one.",
        "sentinelCommandTimeout: 1000,",
        "// Subscribe to failovers. Otherwise the client stays connected to a frozen primary.",
        "failoverDetector: true,",
        *_auth_options(access),
    ]
    if access.discovery.sentinel_auth:
        options.append(f"sentinelPassword: {_password_expr(access)},")
    if access.credentials.tls:
        options += [*_ioredis_tls(access), *_ioredis_tls(access, "sentinelTLS"), "enableTLSForSentinelMode: true,"]
    options += _object("natMap", _address_map(access))
    return [*_client_declaration("new Redis", options), *_IOREDIS_RECONNECT]


def _ioredis_tls(access: ClientAccess, option: str = "tls") -> list[str]:
    if not access.credentials.tls:
        return []
    members = _tls_members(access)
    if not members:
        return [f"{option}: {{}},"]
    return _connection_object(option, members, access)


def _tls_members(access: ClientAccess) -> list[str]:
    """Return the options of Node's `tls.connect`."""
    members = [f"{name}: readFileSync({_path_expr(file)})" for name, file in tls_files(access).items()]
    if not access.credentials.check_hostname:
        members.append("checkServerIdentity: () => undefined")
    return members


def _connection_object(name: str, members: list[str], access: ClientAccess) -> list[str]:
    """Return an option on one line, unless it has several paths."""
    if access.mutual_tls:
        return _object(name, [f"{member}," for member in members])
    return [f"{name}: {{ {', '.join(members)} }},"]


def _client_declaration(function: str, options: list[str]) -> list[str]:
    return [f"const client = {function}({{", *indented(options, "  "), "});"]


def _preamble(access: ClientAccess) -> list[str]:
    lines = required_files_comment(access, "//")
    if access.files or tls_files(access):
        lines.append('const { readFileSync } = require("node:fs");')
    return lines


def _main_function(*, setup: list[str], teardown: str) -> list[str]:
    """Return the function that writes and reads a key, and its call. `teardown` closes the client."""
    return [
        "",
        "async function main() {",
        *indented(setup, "  "),
        '  await client.set("key", "value");',
        '  console.log(await client.get("key"));',
        "}",
        "",
        "main()",
        "  .catch((error) => {",
        "    console.error(error);",
        "    process.exitCode = 1;",
        "  })",
        f"  .finally(() => {teardown});",
    ]


def _object(name: str, members: list[str]) -> list[str]:
    """Return an option whose value is an object, or nothing if that would be empty."""
    if not members:
        return []
    return [f"{name}: {{", *indented(members, "  "), "},"]


def _array(name: str, elements: list[str]) -> list[str]:
    return [f"{name}: [", *indented(elements, "  "), "],"]


def _host_and_port(address: Address) -> str:
    return f"{{ {', '.join(_address_members(address))} }}"


def _address_members(address: Address) -> list[str]:
    return [f"host: {string_literal(address.host)}", f"port: {address.port}"]


def _auth_options(access: ClientAccess) -> list[str]:
    credentials = access.credentials
    options = []
    if credentials.username:
        options.append(f"username: {string_literal(credentials.username)},")
    if credentials.user:
        options.append(f"password: {_password_expr(access)},")
    return options


def _password_expr(access: ClientAccess) -> str:
    credentials = access.credentials
    if not credentials.password_file:
        return f"process.env.{PASSWORD_VARIABLE}"
    return f'readFileSync({string_literal(credentials.password_file)}, "utf8").split(/\\r?\\n/)[0]'


def _address_map(access: ClientAccess) -> list[str]:
    entries = []
    for announced, reachable in access.remap.items():
        key = string_literal(f"{announced.host}:{announced.port}")
        entries.append(f"{key}: {_host_and_port(reachable)},")
    return entries
