"""Generates snippets for the JavaScript clients node-redis, ioredis and iovalkey."""

from __future__ import annotations

from typing import NamedTuple

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted
from valkey_bootstrap.planning.addressing import Address


class _Client(NamedTuple):
    """The name that a snippet imports from its library, and the statements that create `client` with it."""

    imported: str
    lines: list[str]


def node_redis(access: ClientAccess) -> list[str]:
    """Return a snippet for node-redis, whose package is called redis."""
    writers = {"cluster": _node_redis_cluster, "standalone": _node_redis_plain, "sentinel": _node_redis_sentinel}
    client = writers[access.discovery.mode](access)
    return [
        *_beginning(access),
        f'const {{ {client.imported} }} = require("redis");',
        "",
        *client.lines,
        "// Without a listener, a lost connection ends the program.",
        'client.on("error", (error) => console.error(error.message));',
        *_main(first=["await client.connect();"], last="client.isOpen && client.destroy()"),
    ]


def _node_redis_cluster(access: ClientAccess) -> _Client:
    nodes = [f"{{ socket: {_host_and_port(each)} }}," for each in access.addresses]
    options = [
        *_array("rootNodes", nodes),
        # Root node options apply only to slot discovery. These apply to all connections.
        *_object("defaults", [*_login(access), *_node_redis_socket(access)]),
        *_object("nodeAddressMap", _address_map(access)),
    ]
    return _Client("createCluster", _creation("createCluster", options))


def _node_redis_plain(access: ClientAccess) -> _Client:
    socket = _node_redis_socket(access, *_address_members(access.addresses[0]))
    return _Client("createClient", _creation("createClient", [*socket, *_login(access)]))


def _node_redis_sentinel(access: ClientAccess) -> _Client:
    for_sentinels = _node_redis_socket(access)
    if access.discovery.sentinel_auth:
        for_sentinels.append(f"password: {_password(access)},")
    options = [
        f"name: {quoted(access.discovery.primary_name)},",
        *_array("sentinelRootNodes", [f"{_host_and_port(each)}," for each in access.addresses]),
        *_object("sentinelClientOptions", for_sentinels),
        *_object("nodeClientOptions", [*_login(access), *_node_redis_socket(access)]),
        *_object("nodeAddressMap", _address_map(access)),
    ]
    return _Client("createSentinel", _creation("createSentinel", options))


def _node_redis_socket(access: ClientAccess, *address: str) -> list[str]:
    """Return the `socket` option with the address and TLS properties, or nothing if it would be empty."""
    members = list(address)
    if access.credentials.tls:
        members.append("tls: true")
    if access.own_authority:
        members.append(f"ca: readFileSync({_ca_file(access)})")
    if not members:
        return []
    return [f"socket: {{ {', '.join(members)} }},"]


def ioredis(module: str, access: ClientAccess) -> list[str]:
    """Return a snippet for ioredis or iovalkey. Both libraries have the same interface."""
    writers = {"cluster": _ioredis_cluster, "standalone": _ioredis_plain, "sentinel": _ioredis_sentinel}
    client = writers[access.discovery.mode](access)
    return [
        *_beginning(access),
        f"const {{ {client.imported} }} = require({quoted(module)});",
        "",
        *client.lines,
        *_main(first=[], last="client.disconnect()"),
    ]


def _ioredis_cluster(access: ClientAccess) -> _Client:
    lines = [f"const nodes = [{', '.join(map(_host_and_port, access.addresses))}];"]
    connection = [*_login(access), *_ioredis_tls(access)]
    options = [*_object("redisOptions", connection), *_object("natMap", _address_map(access))]
    if options:
        lines += ["const client = new Cluster(nodes, {", *indented(options, "  "), "});"]
    else:
        lines.append("const client = new Cluster(nodes);")
    return _Client("Cluster", lines)


def _ioredis_plain(access: ClientAccess) -> _Client:
    options = [f"{member}," for member in _address_members(access.addresses[0])]
    return _Client("Redis", _creation("new Redis", [*options, *_login(access), *_ioredis_tls(access)]))


def _ioredis_sentinel(access: ClientAccess) -> _Client:
    options = [
        f"name: {quoted(access.discovery.primary_name)},",
        *_array("sentinels", [f"{_host_and_port(each)}," for each in access.addresses]),
        # Without a timeout, one frozen Sentinel would keep the client from querying the others.
        "sentinelCommandTimeout: 1000,",
        *_login(access),
    ]
    if access.discovery.sentinel_auth:
        options.append(f"sentinelPassword: {_password(access)},")
    if access.credentials.tls:
        options += [*_ioredis_tls(access), *_ioredis_tls(access, "sentinelTLS"), "enableTLSForSentinelMode: true,"]
    options += _object("natMap", _address_map(access))
    return _Client("Redis", _creation("new Redis", options))


def _ioredis_tls(access: ClientAccess, option: str = "tls") -> list[str]:
    if access.own_authority:
        return [f"{option}: {{ ca: readFileSync({_ca_file(access)}) }},"]
    if access.credentials.tls:
        return [f"{option}: {{}},"]
    return []


def _creation(function: str, options: list[str]) -> list[str]:
    return [f"const client = {function}({{", *indented(options, "  "), "});"]


def _beginning(access: ClientAccess) -> list[str]:
    lines = about_files(access, "//")
    if access.files or access.own_authority:
        lines.append('const { readFileSync } = require("node:fs");')
    return lines


def _main(*, first: list[str], last: str) -> list[str]:
    """Return the function that writes and reads a key, and its call. `teardown` closes the client."""
    return [
        "",
        "async function main() {",
        *indented(first, "  "),
        '  await client.set("key", "value");',
        '  console.log(await client.get("key"));',
        "}",
        "",
        "main()",
        "  .catch((error) => {",
        "    console.error(error);",
        "    process.exitCode = 1;",
        "  })",
        f"  .finally(() => {last});",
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
    return [f"host: {quoted(address.host)}", f"port: {address.port}"]


def _login(access: ClientAccess) -> list[str]:
    login = access.credentials
    options = []
    if login.username:
        options.append(f"username: {quoted(login.username)},")
    if login.user:
        options.append(f"password: {_password(access)},")
    return options


def _password(access: ClientAccess) -> str:
    login = access.credentials
    if not login.password_file:
        return f"process.env.{PASSWORD_VARIABLE}"
    return f'readFileSync({quoted(login.password_file)}, "utf8").split(/\\r?\\n/)[0]'


def _ca_file(access: ClientAccess) -> str:
    login = access.credentials
    if not login.ca_file:
        return f"process.env.{CA_VARIABLE}"
    return quoted(login.ca_file)


def _address_map(access: ClientAccess) -> list[str]:
    entries = []
    for announced, reachable in access.remap.items():
        key = quoted(f"{announced.host}:{announced.port}")
        entries.append(f"{key}: {_host_and_port(reachable)},")
    return entries
