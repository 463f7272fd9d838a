"""Writes example programs for clients in Python: redis-py, valkey-py and GLIDE."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.exports.client_access import ClientAccess, Remap
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted


def cluster_client(module: str, name: str, access: ClientAccess, *, tls: Sequence[str] = ()) -> list[str]:
    """Return a program for the class `name` of redis-py or valkey-py. `tls` has further arguments for encryption."""
    login = access.credentials
    nodes = ", ".join(f"ClusterNode({quoted(each.host)}, {each.port})" for each in access.addresses)
    arguments = [f"startup_nodes=[{nodes}],", "decode_responses=True,"]
    if login.username:
        arguments.append(f"username={quoted(login.username)},")
    if login.user:
        arguments.append(f"password={_password(access)},")
    if login.tls:
        arguments += ["ssl=True,", *tls]
        if access.own_authority:
            arguments.append(f"ssl_ca_certs={_ca_file(access)},")
    if access.remap:
        arguments.append("address_remap=lambda where: ADDRESSES.get(where, where),")
    standard_imports = _standard_imports(access, reads_ca=False)
    if standard_imports:
        standard_imports.append("")
    return [
        *about_files(access, "#"),
        *standard_imports,
        f"from {module}.cluster import ClusterNode, {name}",
        "",
        *_address_map(access.remap),
        f"with {name}(",
        *indented(arguments),
        ") as client:",
        '    client.set("key", "value")',
        '    print(client.get("key"))',
    ]


def glide(access: ClientAccess) -> list[str]:
    """Return a program for GLIDE, whose client is asynchronous."""
    login = access.credentials
    names = ["GlideClusterClient", "GlideClusterClientConfiguration", "NodeAddress"]
    nodes = ", ".join(f"NodeAddress({quoted(each.host)}, {each.port})" for each in access.addresses)
    arguments = [f"[{nodes}],"]
    if login.user:
        names.append("ServerCredentials")
        user = f", {quoted(login.username)}" if login.username else ""
        arguments.append(f"credentials=ServerCredentials({_password(access)}{user}),")
    if login.tls:
        arguments.append("use_tls=True,")
        if access.own_authority:
            names += ["AdvancedGlideClusterClientConfiguration", "TlsAdvancedConfiguration"]
            arguments += [
                "advanced_config=AdvancedGlideClusterClientConfiguration(",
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
        "    client = await GlideClusterClient.create(",
        "        GlideClusterClientConfiguration(",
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
    """Return the imports that the program needs to read the password and the certificates."""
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
