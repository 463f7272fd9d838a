"""Generates snippets for the Python clients redis-py, valkey-py and GLIDE."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.exports.client_access import CONNECT_TIMEOUT_SECONDS, ClientAccess, Remap, tls_files
from valkey_bootstrap.exports.text import (
    CONNECT_TIMEOUT_COMMENT,
    PASSWORD_VARIABLE,
    indented,
    path_expression,
    required_files_comment,
    string_literal,
)

_path_expr = partial(path_expression, read_variable='os.environ["{}"]')


class ClientLibrary(NamedTuple):
    """redis-py or its fork: the module, its standalone client class, and how its TLS options differ."""

    module: str
    client: str
    checks_hostname: bool
    has_verify_flags: bool


REDIS_PY = ClientLibrary("redis", "Redis", checks_hostname=True, has_verify_flags=True)
VALKEY_PY = ClientLibrary("valkey", "Valkey", checks_hostname=False, has_verify_flags=False)

_FILE_ARGUMENTS = {"ca": "ssl_ca_certs", "cert": "ssl_certfile", "key": "ssl_keyfile"}
_GLIDE_FILE_ARGUMENTS = {"ca": "root_pem_cacerts", "cert": "client_cert_pem", "key": "client_key_pem"}

_WRITE_AND_READ = ('client.set("key", "value")', 'print(client.get("key"))')
_CONNECT_TIMEOUT = f"socket_connect_timeout={CONNECT_TIMEOUT_SECONDS},"


def render_redis_py(library: ClientLibrary, access: ClientAccess) -> list[str]:
    """Return a snippet for redis-py or valkey-py."""
    renderers = {"cluster": _cluster_client, "standalone": _standalone_client, "sentinel": _sentinel_client}
    standard_imports = _standard_imports(access, uses_ssl_module=True)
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
    arguments = [
        f"startup_nodes=[{nodes}],",
        f"# {CONNECT_TIMEOUT_COMMENT}",
        _CONNECT_TIMEOUT,
        *_server_arguments(library, access),
    ]
    if access.remap:
        arguments.append("address_remap=lambda where: ADDRESSES.get(where, where),")
    return [
        f"from {library.module}.cluster import ClusterNode, {name}",
        "",
        *_relaxed_verification(library, access),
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
        *_relaxed_verification(library, access),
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
    sentinel_args = [
        "# If a Sentinel is dead or frozen, move on to the next one without retries.",
        _CONNECT_TIMEOUT,
        "socket_timeout=1,",
        "retry=None,",
    ]
    if access.discovery.sentinel_auth:
        sentinel_args.append(f"password={_password_expr(access)},")
    sentinel_args += _tls_arguments(library, access)
    arguments = [
        f"[{sentinels}],",
        "sentinel_kwargs=dict(",
        *indented(sentinel_args),
        "),",
        f"# {CONNECT_TIMEOUT_COMMENT}",
        _CONNECT_TIMEOUT,
        *_server_arguments(library, access),
    ]
    lines = [f"from {library.module}.sentinel import Sentinel", "", *_relaxed_verification(library, access)]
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
    credentials = access.credentials
    if not credentials.tls:
        return []
    arguments = ["ssl=True,"]
    if not (credentials.check_hostname and library.checks_hostname):
        arguments.append(f"ssl_check_hostname={credentials.check_hostname},")
    arguments += [f"{_FILE_ARGUMENTS[name]}={_path_expr(file)}," for name, file in tls_files(access).items()]
    if not credentials.strict and library.has_verify_flags:
        arguments.append("**RELAXED,")
    return arguments


def _relaxed_verification(library: ClientLibrary, access: ClientAccess) -> list[str]:
    """Return the statements that let Python 3.13 verify certificates as earlier versions do, if they need that."""
    if access.credentials.strict:
        return []
    if library.has_verify_flags:
        return [
            "# By default, Python 3.13 and newer reject these certificates. The option needs redis-py 7.",
            'RELAXED = {"ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT]} if sys.version_info >= (3, 13) else {}',
            "",
        ]
    return [
        "# By default, Python 3.13 and newer reject these certificates. This library has no option for that,",
        "# so the whole process reverts to Python 3.12's verification rules.",
        "if sys.version_info >= (3, 13):",
        "    create_strict_context = ssl.create_default_context",
        "",
        "    def create_relaxed_context(*args, **kwargs):",
        "        context = create_strict_context(*args, **kwargs)",
        "        context.verify_flags &= ~ssl.VERIFY_X509_STRICT",
        "        return context",
        "",
        "    ssl.create_default_context = create_relaxed_context",
        "",
    ]


def _glide_tls_arguments(access: ClientAccess) -> list[str]:
    arguments = [
        f"{_GLIDE_FILE_ARGUMENTS[name]}=Path({_path_expr(file)}).read_bytes(),"
        for name, file in tls_files(access).items()
    ]
    if not access.credentials.check_hostname:
        arguments += [
            "# The certificate has no hostnames. GLIDE cannot verify only the CA, so it verifies nothing.",
            "use_insecure_tls=True,",
        ]
    return arguments


def _require_glide_support(access: ClientAccess) -> None:
    hint = "use another library, such as valkey-py or iovalkey"
    if access.discovery.mode == "sentinel":
        raise UsageError("GLIDE does not support Sentinel", code="no-such-client", hint=hint)
    if access.discovery.cluster_mode and access.mutual_tls and not access.credentials.check_hostname:
        message = "GLIDE cannot use mutual TLS with a cluster whose certificate has no subjectAltName"
        raise UsageError(message, code="no-such-client", hint=hint)


def render_glide(access: ClientAccess) -> list[str]:
    """Return a snippet for GLIDE, whose client is asynchronous."""
    _require_glide_support(access)
    credentials = access.credentials
    if not credentials.check_hostname:
        # The cluster client ignores `use_insecure_tls` if it gets a CA or a client certificate.
        access = replace(access, credentials=replace(credentials, ca="", ca_file=""))
    client = "GlideClusterClient" if access.discovery.cluster_mode else "GlideClient"
    names = [client, f"{client}Configuration", "NodeAddress"]
    nodes = ", ".join(f"NodeAddress({string_literal(address.host)}, {address.port})" for address in access.addresses)
    arguments = [f"[{nodes}],"]
    if credentials.user:
        names.append("ServerCredentials")
        user = f", {string_literal(credentials.username)}" if credentials.username else ""
        arguments.append(f"credentials=ServerCredentials({_password_expr(access)}{user}),")
    if credentials.tls:
        arguments.append("use_tls=True,")
        tls_arguments = _glide_tls_arguments(access)
        if tls_arguments:
            names += [f"Advanced{client}Configuration", "TlsAdvancedConfiguration"]
            arguments += [
                f"advanced_config=Advanced{client}Configuration(",
                "    tls_config=TlsAdvancedConfiguration(",
                *indented(tls_arguments, " " * 8),
                "    )",
                "),",
            ]
    if access.remap:
        arguments.append("address_resolver=lambda host, port: ADDRESSES.get((host, port), (host, port)),")
    return [
        "# GLIDE for Python, 2.6 or newer",
        *required_files_comment(access, "#"),
        "import asyncio",
        *_standard_imports(access, uses_ssl_module=False),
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


def _standard_imports(access: ClientAccess, *, uses_ssl_module: bool) -> list[str]:
    """Return the imports for the password and the certificates. Only the `ssl` module reads files by itself."""
    credentials = access.credentials
    files = tls_files(access).values()
    imports = []
    if (credentials.user and not credentials.password_file) or not all(file.path for file in files):
        imports.append("import os")
    if uses_ssl_module and not credentials.strict:
        imports += ["import ssl", "import sys"]
    if (credentials.user and credentials.password_file) or (files and not uses_ssl_module):
        imports.append("from pathlib import Path")
    return imports


def _password_expr(access: ClientAccess) -> str:
    credentials = access.credentials
    if not credentials.password_file:
        return f"os.environ[{string_literal(PASSWORD_VARIABLE)}]"
    return f'Path({string_literal(credentials.password_file)}).read_text("utf-8").split("\\n")[0]'


def _address_map(remap: Remap) -> list[str]:
    if not remap:
        return []
    entries = [
        f"({string_literal(announced.host)}, {announced.port}): ({string_literal(reachable.host)}, {reachable.port}),"
        for announced, reachable in remap.items()
    ]
    return ["ADDRESSES = {", *indented(entries), "}", ""]
