"""Writes example programs for clients in JavaScript: ioredis and iovalkey."""

from __future__ import annotations

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted


def cluster_client(module: str, access: ClientAccess) -> list[str]:
    """Return a program for ioredis or iovalkey. Both libraries have the same interface."""
    nodes = (f"{{ host: {quoted(each.host)}, port: {each.port} }}" for each in access.addresses)
    lines = about_files(access, "//")
    if access.files or access.own_authority:
        lines.append('const { readFileSync } = require("node:fs");')
    return [
        *lines,
        f"const {{ Cluster }} = require({quoted(module)});",
        "",
        f"const nodes = [{', '.join(nodes)}];",
        *_client(access),
        "",
        "async function main() {",
        '  await client.set("key", "value");',
        '  console.log(await client.get("key"));',
        "}",
        "",
        "main()",
        "  .catch((error) => {",
        "    console.error(error);",
        "    process.exitCode = 1;",
        "  })",
        "  .finally(() => client.disconnect());",
    ]


def _client(access: ClientAccess) -> list[str]:
    options = [*_connection_options(access), *_address_map(access)]
    if not options:
        return ["const client = new Cluster(nodes);"]
    return ["const client = new Cluster(nodes, {", *indented(options, "  "), "});"]


def _connection_options(access: ClientAccess) -> list[str]:
    login = access.credentials
    options = []
    if login.username:
        options.append(f"username: {quoted(login.username)},")
    if login.user:
        options.append(f"password: {_password(access)},")
    if access.own_authority:
        options.append(f"tls: {{ ca: readFileSync({_ca_file(access)}) }},")
    elif login.tls:
        options.append("tls: {},")
    if not options:
        return []
    return ["redisOptions: {", *indented(options, "  "), "},"]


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
    if not access.remap:
        return []
    entries = []
    for announced, reachable in access.remap.items():
        key = quoted(f"{announced.host}:{announced.port}")
        entries.append(f"{key}: {{ host: {quoted(reachable.host)}, port: {reachable.port} }},")
    return ["natMap: {", *indented(entries, "  "), "},"]
