"""Generates snippets for the Python clients redis-py, valkey-py and GLIDE."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.exports.client_access import ClientAccess, Remap
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted


class Library(NamedTuple):
    """redis-py or its fork: the module, its standalone client class, and extra TLS arguments."""

    module: str
    client: str
    tls: Sequence[str] = ()


REDIS_PY = Library("redis", "Redis")
VALKEY_PY = Library("valkey", "Valkey", ("ssl_check_hostname=True,",))
"""Unlike redis-py, valkey-py does not verify the certificate's hostname by default."""

_WRITE_AND_READ = ('client.set("key", "value")', 'print(client.get("key"))')


def redis_py(library: Library, access: ClientAccess) -> list[str]:
    """Return a snippet for redis-py or valkey-py."""
    writers = {"cluster": _cluster_client, "standalone": _plain_client, "sentinel": _sentinel_client}
    standard_imports = _standard_imports(access, reads_ca=False)
    if standard_imports:
        standard_imports.append("")
    return [
        *about_files(access, "#"),
        *standard_imports,
        *writers[access.discovery.mode](library, access),
        *indented(_WRITE_AND_READ),
    ]


def _cluster_client(library: Library, access: ClientAccess) -> list[str]:
    name = f"{library.client}Cluster"
    nodes = ", ".join(f"ClusterNode({quoted(each.host)}, {each.port})" for each in access.addresses)
    arguments = [f"startup_nodes=[{nodes}],", *_server_arguments(library, access)]
    if access.remap:
        arguments.append("address_remap=lambda where: ADDRESSES.get(where, where),")
    return [
        f"from {library.module}.cluster import ClusterNode, {name}",
        "",
        *_address_map(access.remap),
        f"with {name}(",
        *indented(arguments),
        ") as client:",
    ]


def _plain_client(library: Library, access: ClientAccess) -> list[str]:
    primary = access.addresses[0]
    arguments = [f"host={quoted(primary.host)},", f"port={primary.port},", *_server_arguments(library, access)]
    return [
        f"from {library.module} import {library.client}",
        "",
        f"with {library.client}(",
        *indented(arguments),
        ") as client:",
    ]


_MAPPED_SENTINEL = (
    "",
    "class MappedSentinel(Sentinel):",
    "    def discover_master(self, service_name):",
    "        where = super().discover_master(service_name)",
    "        return ADDRESSES.get(where, where)",
    "",
    "",
)
"""These libraries have no option to remap the addresses that Sentinels return."""


def _sentinel_client(library: Library, access: ClientAccess) -> list[str]:
    sentinels = ", ".join(f"({quoted(each.host)}, {each.port})" for each in access.addresses)
    # Without a timeout, one frozen Sentinel would keep the client from querying the others.
    for_sentinels = ["socket_timeout=1,"]
    if access.discovery.sentinel_auth:
        for_sentinels.append(f"password={_password(access)},")
    for_sentinels += _tls_arguments(library, access)
    arguments = [
        f"[{sentinels}],",
        "sentinel_kwargs=dict(",
        *indented(for_sentinels),
        "),",
        *_server_arguments(library, access),
    ]
    lines = [f"from {library.module}.sentinel import Sentinel", ""]
    if access.remap:
        lines += [*_address_map(access.remap), *_MAPPED_SENTINEL]
    name = "MappedSentinel" if access.remap else "Sentinel"
    return [
        *lines,
        f"sentinel = {name}(",
        *indented(arguments),
        ")",
        f"with sentinel.master_for({quoted(access.discovery.primary_name)}) as client:",
    ]


def _server_arguments(library: Library, access: ClientAccess) -> list[str]:
    login = access.credentials
    arguments = ["decode_responses=True,"]
    if login.username:
        arguments.append(f"username={quoted(login.username)},")
    if login.user:
        arguments.append(f"password={_password(access)},")
    return [*arguments, *_tls_arguments(library, access)]


def _tls_arguments(library: Library, access: ClientAccess) -> list[str]:
    if not access.credentials.tls:
        return []
    arguments = ["ssl=True,", *library.tls]
    if access.own_authority:
        arguments.append(f"ssl_ca_certs={_ca_file(access)},")
    return arguments


def glide(access: ClientAccess) -> list[str]:
    """Return a snippet for GLIDE, whose client is asynchronous."""
    if access.discovery.mode == "sentinel":
        hint = "use another library, such as valkey-py or iovalkey"
        raise UsageError("GLIDE cannot ask Sentinels for the primary", code="no-such-client", hint=hint)
    login = access.credentials
    client = "GlideClusterClient" if access.discovery.has_slots else "GlideClient"
    names = [client, f"{client}Configuration", "NodeAddress"]
    nodes = ", ".join(f"NodeAddress({quoted(each.host)}, {each.port})" for each in access.addresses)
    arguments = [f"[{nodes}],"]
    if login.user:
        names.append("ServerCredentials")
        user = f", {quoted(login.username)}" if login.username else ""
        arguments.append(f"credentials=ServerCredentials({_password(access)}{user}),")
    if login.tls:
        arguments.append("use_tls=True,")
        if access.own_authority:
            names += [f"Advanced{client}Configuration", "TlsAdvancedConfiguration"]
            arguments += [
                f"advanced_config=Advanced{client}Configuration(",
                f"    tls_config=TlsAdvancedConfiguration(root_pem_cacerts=Path({_ca_file(access)}).read_bytes())",
                "),",
            ]
    if access.remap:
        arguments.append("address_resolver=lambda host, port: ADDRESSES.get((host, port), (host, port)),")
    return [
        "# GLIDE for Python, 2.6 or newer",
        *about_files(access, "#"),
        "import asyncio",
        *_standard_imports(access, reads_ca=True),
        "",
        "from glide import (",
        *(f"    {name}," for name in sorted(names)),
        ")",
        "",
        *_address_map(access.remap),
        "",
        "async def main():",
        f"    client = await {client}.create(",
        f"        {client}Configuration(",
        *indented(arguments, " " * 12),
        "        )",
        "    )",
        '    await client.set("key", "value")',
        '    print((await client.get("key")).decode())',
        "    await client.close()",
        "",
        "",
        "asyncio.run(main())",
    ]


def _standard_imports(access: ClientAccess, *, reads_ca: bool) -> list[str]:
    """Return the imports that the snippet needs to read the password and the certificates."""
    login = access.credentials
    by_variable = bool(login.user and not login.password_file) or (access.own_authority and not login.ca_file)
    by_path = bool(login.user and login.password_file) or (access.own_authority and reads_ca)
    imports = []
    if by_variable:
        imports.append("import os")
    if by_path:
        imports.append("from pathlib import Path")
    return imports


def _password(access: ClientAccess) -> str:
    login = access.credentials
    if not login.password_file:
        return f"os.environ[{quoted(PASSWORD_VARIABLE)}]"
    return f'Path({quoted(login.password_file)}).read_text("utf-8").split("\\n")[0]'


def _ca_file(access: ClientAccess) -> str:
    login = access.credentials
    if not login.ca_file:
        return f"os.environ[{quoted(CA_VARIABLE)}]"
    return quoted(login.ca_file)


def _address_map(remap: Remap) -> list[str]:
    if not remap:
        return []
    entries = [
        f"({quoted(announced.host)}, {announced.port}): ({quoted(reachable.host)}, {reachable.port}),"
        for announced, reachable in remap.items()
    ]
    return ["ADDRESSES = {", *indented(entries), "}", ""]
