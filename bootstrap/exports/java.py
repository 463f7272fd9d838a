"""Writes example programs for clients in Java: Jedis and Lettuce."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted
from valkey_bootstrap.planning.addressing import Address

_FILE_IMPORTS = ("java.nio.file.Files", "java.nio.file.Path")


def jedis(access: ClientAccess) -> list[str]:
    """Return a program for Jedis 7. It uses `RedisClusterClient`, since `JedisCluster` is deprecated."""
    login = access.credentials
    options = []
    if login.user:
        if login.username:
            options.append(f".user({quoted(login.username)})")
        options.append(f".password({_password(access)})")
    if login.tls:
        options.append(".sslOptions(encryption)")
    if access.remap:
        options.append(".hostAndPortMapper(where -> addresses.getOrDefault(where, where))")
    nodes = ", ".join(f"new HostAndPort({quoted(each.host)}, {each.port})" for each in access.addresses)
    body = [
        *_jedis_encryption(access),
        *_address_map(access, "new HostAndPort"),
        "var config = DefaultJedisClientConfig.builder()",
        *indented(options, "    "),
        "    .build();",
        f"var nodes = Set.of({nodes});",
        "try (var client = RedisClusterClient.builder().nodes(nodes).clientConfig(config).build()) {",
        '    client.set("key", "value");',
        '    System.out.println(client.get("key"));',
        "}",
    ]
    return _program(access, "Jedis, 7.2 or newer", _jedis_imports(access), body)


def _jedis_imports(access: ClientAccess) -> Iterator[str]:
    if access.own_authority:
        yield "java.io.ByteArrayInputStream"
        yield "java.io.ByteArrayOutputStream"
    if access.own_authority or _reads_password_file(access):
        yield from _FILE_IMPORTS
    if access.own_authority:
        yield "java.security.KeyStore"
        yield "java.security.cert.CertificateFactory"
    if access.remap:
        yield "java.util.Map"
    yield "java.util.Set"
    yield "redis.clients.jedis.DefaultJedisClientConfig"
    yield "redis.clients.jedis.HostAndPort"
    yield "redis.clients.jedis.RedisClusterClient"
    if access.credentials.tls:
        yield "redis.clients.jedis.SslOptions"


def _jedis_encryption(access: ClientAccess) -> list[str]:
    if not access.credentials.tls:
        return []
    if not access.own_authority:
        return ["var encryption = SslOptions.builder().build();"]
    # Jedis reads no PEM files, only Java's key stores.
    return [
        'var authorities = KeyStore.getInstance("PKCS12");',
        "authorities.load(null, null);",
        f"try (var file = Files.newInputStream(Path.of({_ca_file(access)}))) {{",
        '    for (var each : CertificateFactory.getInstance("X.509").generateCertificates(file)) {',
        '        authorities.setCertificateEntry("ca" + authorities.size(), each);',
        "    }",
        "}",
        "var store = new ByteArrayOutputStream();",
        "authorities.store(store, new char[0]);",
        'var encryption = SslOptions.builder().trustStoreType("PKCS12")',
        "    .truststore(() -> new ByteArrayInputStream(store.toByteArray()), new char[0]).build();",
    ]


def lettuce(access: ClientAccess) -> list[str]:
    """Return a program for Lettuce 6 and 7."""
    return _program(access, "Lettuce, 6 or 7", _lettuce_imports(access), _lettuce_body(access))


def _lettuce_body(access: ClientAccess) -> Iterator[str]:
    if access.credentials.user:
        yield f"var password = {_password(access)};"
    yield "var nodes = List.of("
    yield from _argument_lines([_lettuce_uri(access, each) for each in access.addresses])
    if access.remap:
        yield from _address_map(access, "HostAndPort.of")
        yield "var resolver = MappingSocketAddressResolver.create("
        yield "    DnsResolvers.UNRESOLVED, where -> addresses.getOrDefault(where, where));"
        yield "var resources = ClientResources.builder().socketAddressResolver(resolver).build();"
        yield "var client = RedisClusterClient.create(resources, nodes);"
    else:
        yield "var client = RedisClusterClient.create(nodes);"
    if access.own_authority:
        yield f"var encryption = SslOptions.builder().trustManager(new File({_ca_file(access)})).build();"
        yield "client.setOptions(ClusterClientOptions.builder().sslOptions(encryption).build());"
    yield "try (var connection = client.connect()) {"
    yield '    connection.sync().set("key", "value");'
    yield '    System.out.println(connection.sync().get("key"));'
    yield "}"
    yield "client.shutdown();"
    if access.remap:
        yield "resources.shutdown();"


def _lettuce_imports(access: ClientAccess) -> Iterator[str]:
    yield "io.lettuce.core.RedisURI"
    if access.own_authority:
        yield "io.lettuce.core.SslOptions"
        yield "io.lettuce.core.cluster.ClusterClientOptions"
    yield "io.lettuce.core.cluster.RedisClusterClient"
    if access.remap:
        yield "io.lettuce.core.internal.HostAndPort"
        yield "io.lettuce.core.resource.ClientResources"
        yield "io.lettuce.core.resource.DnsResolvers"
        yield "io.lettuce.core.resource.MappingSocketAddressResolver"
    if access.own_authority:
        yield "java.io.File"
    if _reads_password_file(access):
        yield from _FILE_IMPORTS
    yield "java.util.List"
    if access.remap:
        yield "java.util.Map"


def _lettuce_uri(access: ClientAccess, where: Address) -> str:
    login = access.credentials
    parts = f".withHost({quoted(where.host)}).withPort({where.port})"
    if login.tls:
        parts += ".withSsl(true)"
    if login.username:
        parts += f".withAuthentication({quoted(login.username)}, password)"
    elif login.user:
        parts += ".withPassword(password.toCharArray())"
    return f"RedisURI.builder(){parts}.build()"


def _program(access: ClientAccess, version: str, imports: Iterable[str], body: Iterable[str]) -> list[str]:
    return [
        f"// {version}",
        *about_files(access, "//"),
        *(f"import {name};" for name in imports),
        "",
        "public class Example {",
        "    public static void main(String[] args) throws Exception {",
        *indented(body, " " * 8),
        "    }",
        "}",
    ]


def _reads_password_file(access: ClientAccess) -> bool:
    login = access.credentials
    return bool(login.user and login.password_file)


def _password(access: ClientAccess) -> str:
    login = access.credentials
    if not login.password_file:
        return f"System.getenv({quoted(PASSWORD_VARIABLE)})"
    return f"Files.readAllLines(Path.of({quoted(login.password_file)})).get(0)"


def _ca_file(access: ClientAccess) -> str:
    login = access.credentials
    if not login.ca_file:
        return f"System.getenv({quoted(CA_VARIABLE)})"
    return quoted(login.ca_file)


def _address_map(access: ClientAccess, constructor: str) -> list[str]:
    if not access.remap:
        return []

    def expression(address: Address) -> str:
        return f"{constructor}({quoted(address.host)}, {address.port})"

    entries = [
        f"Map.entry({expression(announced)}, {expression(reachable)})" for announced, reachable in access.remap.items()
    ]
    return ["var addresses = Map.ofEntries(", *_argument_lines(entries)]


def _argument_lines(arguments: Sequence[str]) -> Iterator[str]:
    """Return a line for each argument of a call. The last line ends the statement."""
    lines = [f"{argument}," for argument in arguments[:-1]]
    lines.append(f"{arguments[-1]});")
    return indented(lines)
