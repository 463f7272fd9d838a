"""Generates snippets for the Java clients Jedis and Lettuce."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted
from valkey_bootstrap.planning.addressing import Address

_FILE_IMPORTS = ("java.nio.file.Files", "java.nio.file.Path")


_JEDIS_CLIENTS = {"cluster": "RedisClusterClient", "standalone": "RedisClient", "sentinel": "RedisSentinelClient"}
"""The classes of Jedis 7. `JedisCluster`, `JedisPooled` and `JedisSentineled` are deprecated."""


def jedis(access: ClientAccess) -> list[str]:
    """Return a snippet for Jedis 7."""
    login = access.credentials
    options = []
    if login.username:
        options.append(f".user({quoted(login.username)})")
    if login.user:
        options.append(f".password({_password(access)})")
    body = [
        *_jedis_encryption(access),
        *_address_map(access, "new HostAndPort"),
        *_jedis_config("config", options, access),
        *_jedis_client(access),
        '    client.set("key", "value");',
        '    System.out.println(client.get("key"));',
        "}",
    ]
    return _program(access, "Jedis, 7.2 or newer", _jedis_imports(access), body)


def _jedis_config(variable: str, login_options: Sequence[str], access: ClientAccess) -> list[str]:
    options = list(login_options)
    if access.credentials.tls:
        options.append(".sslOptions(encryption)")
    if access.remap:
        options.append(".hostAndPortMapper(where -> addresses.getOrDefault(where, where))")
    return [f"var {variable} = DefaultJedisClientConfig.builder()", *indented([*options, ".build();"])]


def _jedis_client(access: ClientAccess) -> list[str]:
    """Return the lines up to the opening of the `try` block that creates the client."""
    discovery = access.discovery
    nodes = [f"new HostAndPort({quoted(each.host)}, {each.port})" for each in access.addresses]
    opening = f"try (var client = {_JEDIS_CLIENTS[discovery.mode]}.builder()"
    closing = ".clientConfig(config).build()) {"
    if discovery.mode == "cluster":
        return [f"var nodes = Set.of({', '.join(nodes)});", f"{opening}.nodes(nodes){closing}"]
    if discovery.mode == "standalone":
        return [f"var primary = {nodes[0]};", f"{opening}.hostAndPort(primary){closing}"]
    login_options = [f".password({_password(access)})"] if discovery.sentinel_auth else []
    return [
        *_jedis_config("sentinelConfig", login_options, access),
        f"var sentinels = Set.of({', '.join(nodes)});",
        f"{opening}.masterName({quoted(discovery.primary_name)}).sentinels(sentinels)",
        f"        .sentinelClientConfig(sentinelConfig){closing}",
    ]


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
    if access.discovery.mode != "standalone":
        yield "java.util.Set"
    yield "redis.clients.jedis.DefaultJedisClientConfig"
    yield "redis.clients.jedis.HostAndPort"
    yield f"redis.clients.jedis.{_JEDIS_CLIENTS[access.discovery.mode]}"
    if access.credentials.tls:
        yield "redis.clients.jedis.SslOptions"


def _jedis_encryption(access: ClientAccess) -> list[str]:
    if not access.credentials.tls:
        return []
    if not access.own_authority:
        return ["var encryption = SslOptions.builder().build();"]
    # Jedis cannot read PEM files, only Java key stores.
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
    """Return a snippet for Lettuce 6 and 7."""
    return _program(access, "Lettuce, 6 or 7", _lettuce_imports(access), _lettuce_body(access))


def _lettuce_body(access: ClientAccess) -> Iterator[str]:
    if access.credentials.user:
        yield f"var password = {_password(access)};"
    if access.discovery.has_slots:
        client, options, target = "RedisClusterClient", "ClusterClientOptions", "nodes"
        yield "var nodes = List.of("
        yield from _argument_lines([_lettuce_uri(access, each) for each in access.addresses])
    else:
        client, options, target = "RedisClient", "ClientOptions", "primary"
        yield from _lettuce_primary(access)
    if access.remap:
        yield from _address_map(access, "HostAndPort.of")
        yield "var resolver = MappingSocketAddressResolver.create("
        yield "    DnsResolvers.UNRESOLVED, where -> addresses.getOrDefault(where, where));"
        yield "var resources = ClientResources.builder().socketAddressResolver(resolver).build();"
        yield f"var client = {client}.create(resources, {target});"
    else:
        yield f"var client = {client}.create({target});"
    if access.own_authority:
        yield f"var encryption = SslOptions.builder().trustManager(new File({_ca_file(access)})).build();"
        yield f"client.setOptions({options}.builder().sslOptions(encryption).build());"
    yield "try (var connection = client.connect()) {"
    yield '    connection.sync().set("key", "value");'
    yield '    System.out.println(connection.sync().get("key"));'
    yield "}"
    yield "client.shutdown();"
    if access.remap:
        yield "resources.shutdown();"


def _lettuce_primary(access: ClientAccess) -> Iterator[str]:
    """Yield the statement that builds the primary's URI, from its address or from the Sentinels."""
    discovery = access.discovery
    if discovery.mode == "standalone":
        yield f"var primary = {_lettuce_uri(access, access.addresses[0])};"
        return
    password = ", password" if discovery.sentinel_auth else ""
    yield f"var primary = RedisURI.builder().withSentinelMasterId({quoted(discovery.primary_name)})"
    for each in access.addresses:
        yield f"    .withSentinel({quoted(each.host)}, {each.port}{password})"
    # `withSsl` also applies to the Sentinels that were added before it.
    yield f"    {_lettuce_security(access)}.build();"


def _lettuce_imports(access: ClientAccess) -> Iterator[str]:
    is_cluster = access.discovery.has_slots
    if not is_cluster:
        if access.own_authority:
            yield "io.lettuce.core.ClientOptions"
        yield "io.lettuce.core.RedisClient"
    yield "io.lettuce.core.RedisURI"
    if access.own_authority:
        yield "io.lettuce.core.SslOptions"
    if is_cluster:
        if access.own_authority:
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
    if is_cluster:
        yield "java.util.List"
    if access.remap:
        yield "java.util.Map"


def _lettuce_uri(access: ClientAccess, where: Address) -> str:
    address = f".withHost({quoted(where.host)}).withPort({where.port})"
    return f"RedisURI.builder(){address}{_lettuce_security(access)}.build()"


def _lettuce_security(access: ClientAccess) -> str:
    """Return the URI builder calls that configure TLS and authentication for the servers."""
    login = access.credentials
    parts = ""
    if login.tls:
        parts += ".withSsl(true)"
    if login.username:
        parts += f".withAuthentication({quoted(login.username)}, password)"
    elif login.user:
        parts += ".withPassword(password.toCharArray())"
    return parts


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
