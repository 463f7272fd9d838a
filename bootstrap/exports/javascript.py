"""Writes example programs for clients in JavaScript: node-redis, ioredis and iovalkey."""

from __future__ import annotations

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted
from valkey_bootstrap.planning.addressing import Address


def node_redis(access: ClientAccess) -> list[str]:
    """Return a program for node-redis, whose package is called redis."""
    nodes = [f"{{ socket: {_host_and_port(each)} }}," for each in access.addresses]
    # The options of a root node apply only while the client asks for the slots. `defaults` apply to all connections.
    defaults = _login(access)
    if access.own_authority:
        defaults.append(f"socket: {{ tls: true, ca: readFileSync({_ca_file(access)}) }},")
    elif access.credentials.tls:
        defaults.append("socket: { tls: true },")
    options = [
        "rootNodes: [",
        *indented(nodes, "  "),
        "],",
        *_object("defaults", defaults),
        *_object("nodeAddressMap", _address_map(access)),
    ]
    return [
        *_beginning(access),
        'const { createCluster } = require("redis");',
        "",
        "const client = createCluster({",
        *indented(options, "  "),
        "});",
        "// Without a listener, a lost connection ends the program.",
        'client.on("error", (error) => console.error(error.message));',
        *_main(first=["await client.connect();"], last="client.isOpen && client.destroy()"),
    ]


def ioredis(module: str, access: ClientAccess) -> list[str]:
    """Return a program for ioredis or iovalkey. Both libraries have the same interface."""
    return [
        *_beginning(access),
        f"const {{ Cluster }} = require({quoted(module)});",
        "",
        f"const nodes = [{', '.join(map(_host_and_port, access.addresses))}];",
        *_ioredis_client(access),
        *_main(first=[], last="client.disconnect()"),
    ]


def _ioredis_client(access: ClientAccess) -> list[str]:
    connection = _login(access)
    if access.own_authority:
        connection.append(f"tls: {{ ca: readFileSync({_ca_file(access)}) }},")
    elif access.credentials.tls:
        connection.append("tls: {},")
    options = [*_object("redisOptions", connection), *_object("natMap", _address_map(access))]
    if not options:
        return ["const client = new Cluster(nodes);"]
    return ["const client = new Cluster(nodes, {", *indented(options, "  "), "});"]


def _beginning(access: ClientAccess) -> list[str]:
    lines = about_files(access, "//")
    if access.files or access.own_authority:
        lines.append('const { readFileSync } = require("node:fs");')
    return lines


def _main(*, first: list[str], last: str) -> list[str]:
    """Return the function that writes and reads a key, and its call. `last` closes the client."""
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


def _host_and_port(address: Address) -> str:
    return f"{{ host: {quoted(address.host)}, port: {address.port} }}"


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
