"""Generates snippets for the Python clients redis-py, valkey-py and GLIDE."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.exports.client_access import ClientAccess, Remap
from valkey_bootstrap.exports.text import (
    CA_VARIABLE,
    PASSWORD_VARIABLE,
    indented,
    required_files_comment,
    string_literal,
)


class ClientLibrary(NamedTuple):
    """redis-py or its fork: the module, its standalone client class, and extra TLS arguments."""

    module: str
    client: str
    tls: Sequence[str] = ()


REDIS_PY = ClientLibrary("redis", "Redis")
VALKEY_PY = ClientLibrary("valkey", "Valkey", ("ssl_check_hostname=True,",))
"""Unlike redis-py, valkey-py does not verify the certificate's hostname by default."""

_WRITE_AND_READ = ('client.set("key", "value")', 'print(client.get("key"))')


def render_redis_py(library: ClientLibrary, access: ClientAccess) -> list[str]:
    """Return a snippet for redis-py or valkey-py."""
    renderers = {"cluster": _cluster_client, "standalone": _standalone_client, "sentinel": _sentinel_client}
    standard_imports = _standard_imports(access, reads_ca=False)
    if standard_imports:
        standard_imports.append("")
    return [
        *required_files_comment(access, "#"),
        *standard_imports,
        *renderers[access.discovery.mode](library, access),
        *indented(_WRITE_AND_READ),
    ]


def _cluster_client(library: ClientLibrary, access: ClientAccess) -> list[str]:
    name = f"{library.client}Cluster"
    nodes = ", ".join(f"ClusterNode({string_literal(address.host)}, {address.port})" for address in access.addresses)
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


def _standalone_client(library: ClientLibrary, access: ClientAccess) -> list[str]:
    primary = access.addresses[0]
    arguments = [f"host={string_literal(primary.host)},", f"port={primary.port},", *_server_arguments(library, access)]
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


def _sentinel_client(library: ClientLibrary, access: ClientAccess) -> list[str]:
    sentinels = ", ".join(f"({string_literal(address.host)}, {address.port})" for address in access.addresses)
    # With the defaults, one frozen Sentinel would keep the client from querying the others.
    sentinel_args = ["socket_timeout=1,", "retry=None,"]
    if access.discovery.sentinel_auth:
        sentinel_args.append(f"password={_password_expr(access)},")
    sentinel_args += _tls_arguments(library, access)
    arguments = [
        f"[{sentinels}],",
        "sentinel_kwargs=dict(",
        *indented(sentinel_args),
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
        f"with sentinel.master_for({string_literal(access.discovery.primary_name)}) as client:",
    ]


def _server_arguments(library: ClientLibrary, access: ClientAccess) -> list[str]:
    credentials = access.credentials
    arguments = ["decode_responses=True,"]
    if credentials.username:
        arguments.append(f"username={string_literal(credentials.username)},")
    if credentials.user:
        arguments.append(f"password={_password_expr(access)},")
    return [*arguments, *_tls_arguments(library, access)]


def _tls_arguments(library: ClientLibrary, access: ClientAccess) -> list[str]:
    if not access.credentials.tls:
        return []
    arguments = ["ssl=True,", *library.tls]
    if access.own_authority:
        arguments.append(f"ssl_ca_certs={_ca_file_expr(access)},")
    return arguments


def render_glide(access: ClientAccess) -> list[str]:
    """Return a snippet for GLIDE, whose client is asynchronous."""
    if access.discovery.mode == "sentinel":
        hint = "use another library, such as valkey-py or iovalkey"
        raise UsageError("GLIDE cannot ask Sentinels for the primary", code="no-such-client", hint=hint)
    credentials = access.credentials
    client = "GlideClusterClient" if access.discovery.has_slots else "GlideClient"
    names = [client, f"{client}Configuration", "NodeAddress"]
    nodes = ", ".join(f"NodeAddress({string_literal(address.host)}, {address.port})" for address in access.addresses)
    arguments = [f"[{nodes}],"]
    if credentials.user:
        names.append("ServerCredentials")
        user = f", {string_literal(credentials.username)}" if credentials.username else ""
        arguments.append(f"credentials=ServerCredentials({_password_expr(access)}{user}),")
    if credentials.tls:
        arguments.append("use_tls=True,")
        if access.own_authority:
            names += [f"Advanced{client}Configuration", "TlsAdvancedConfiguration"]
            arguments += [
                f"advanced_config=Advanced{client}Configuration(",
                f"    tls_config=TlsAdvancedConfiguration(root_pem_cacerts=Path({_ca_file_expr(access)}).read_bytes())",
                "),",
            ]
    if access.remap:
        arguments.append("address_resolver=lambda host, port: ADDRESSES.get((host, port), (host, port)),")
    return [
        "# GLIDE for Python, 2.6 or newer",
        *required_files_comment(access, "#"),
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
    credentials = access.credentials
    reads_env = bool(credentials.user and not credentials.password_file) or (
        access.own_authority and not credentials.ca_file
    )
    reads_file = bool(credentials.user and credentials.password_file) or (access.own_authority and reads_ca)
    imports = []
    if reads_env:
        imports.append("import os")
    if reads_file:
        imports.append("from pathlib import Path")
    return imports


def _password_expr(access: ClientAccess) -> str:
    credentials = access.credentials
    if not credentials.password_file:
        return f"os.environ[{string_literal(PASSWORD_VARIABLE)}]"
    return f'Path({string_literal(credentials.password_file)}).read_text("utf-8").split("\\n")[0]'


def _ca_file_expr(access: ClientAccess) -> str:
    credentials = access.credentials
    if not credentials.ca_file:
        return f"os.environ[{string_literal(CA_VARIABLE)}]"
    return string_literal(credentials.ca_file)


def _address_map(remap: Remap) -> list[str]:
    if not remap:
        return []
    entries = [
        f"({string_literal(announced.host)}, {announced.port}): ({string_literal(reachable.host)}, {reachable.port}),"
        for announced, reachable in remap.items()
    ]
    return ["ADDRESSES = {", *indented(entries), "}", ""]
