"""Generates snippets for the Java clients Jedis and Lettuce."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from valkey_bootstrap.exports.client_access import (
    CONNECT_TIMEOUT_SECONDS,
    TOPOLOGY_REFRESH_SECONDS,
    ClientAccess,
    ClientFile,
    follows_failovers,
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

_FILE_IMPORTS = ("java.nio.file.Files", "java.nio.file.Path")


_JEDIS_CLIENTS = {"cluster": "RedisClusterClient", "standalone": "RedisClient", "sentinel": "RedisSentinelClient"}
"""The classes of Jedis 7. `JedisCluster`, `JedisPooled` and `JedisSentineled` are deprecated."""

_path_expr = partial(path_expression, read_variable='System.getenv("{}")')


def render_jedis(access: ClientAccess) -> list[str]:
    """Return a snippet for Jedis 7."""
    credentials = access.credentials
    options = []
    if credentials.username:
        options.append(f".user({string_literal(credentials.username)})")
    if credentials.user:
        options.append(f".password({_password_expr(access)})")
    body = [
        *_jedis_tls(access),
        *_address_map(access, "new HostAndPort"),
        *_jedis_config("config", options, access),
        *_jedis_client(access),
        '    client.set("key", "value");',
        '    System.out.println(client.get("key"));',
        "}",
    ]
    return _render_class(access, "Jedis, 7.2 or newer", _jedis_imports(access), body)


def _jedis_config(variable: str, auth_options: Sequence[str], access: ClientAccess) -> list[str]:
    options = list(auth_options)
    if follows_failovers(access):
        options += [f"// {CONNECT_TIMEOUT_COMMENT}", f".connectionTimeoutMillis({CONNECT_TIMEOUT_SECONDS * 1000})"]
    if access.credentials.tls:
        options.append(".sslOptions(encryption)")
    if access.remap:
        options.append(".hostAndPortMapper(where -> addresses.getOrDefault(where, where))")
    builder = f"var {variable} = DefaultJedisClientConfig.builder()"
    if not options:
        return [f"{builder}.build();"]
    return [builder, *indented([*options, ".build();"])]


def _jedis_client(access: ClientAccess) -> list[str]:
    """Return the lines up to the opening of the `try` block that creates the client."""
    mode_info = access.discovery
    nodes = [f"new HostAndPort({string_literal(address.host)}, {address.port})" for address in access.addresses]
    opening = f"try (var client = {_JEDIS_CLIENTS[mode_info.mode]}.builder()"
    closing = ".clientConfig(config).build()) {"
    if mode_info.cluster_mode:
        return [
            f"var nodes = Set.of({', '.join(nodes)});",
            "// Jedis divides its retry time among the attempts, so more of them find a new primary sooner.",
            f"{opening}.nodes(nodes).maxAttempts(10){closing}",
        ]
    if mode_info.mode == "standalone":
        return [f"var primary = {nodes[0]};", f"{opening}.hostAndPort(primary){closing}"]
    auth_options = [f".password({_password_expr(access)})"] if mode_info.sentinel_auth else []
    return [
        *_jedis_config("sentinelConfig", auth_options, access),
        f"var sentinels = Set.of({', '.join(nodes)});",
        f"{opening}.masterName({string_literal(mode_info.primary_name)}).sentinels(sentinels)",
        f"        .sentinelClientConfig(sentinelConfig){closing}",
    ]


def _jedis_imports(access: ClientAccess) -> Iterator[str]:
    if tls_files(access) or _reads_password_file(access):
        yield from _FILE_IMPORTS
    if tls_files(access):
        yield "java.io.ByteArrayInputStream"
        yield "java.io.ByteArrayOutputStream"
        yield "java.security.KeyStore"
        yield "java.security.cert.CertificateFactory"
    if access.mutual_tls:
        yield "java.security.KeyFactory"
        yield "java.security.cert.Certificate"
        yield "java.security.spec.PKCS8EncodedKeySpec"
        yield "java.util.Base64"
    if not access.credentials.check_hostname:
        yield "redis.clients.jedis.SslVerifyMode"
    if access.remap:
        yield "java.util.Map"
    if access.discovery.mode != "standalone":
        yield "java.util.Set"
    yield "redis.clients.jedis.DefaultJedisClientConfig"
    yield "redis.clients.jedis.HostAndPort"
    yield f"redis.clients.jedis.{_JEDIS_CLIENTS[access.discovery.mode]}"
    if access.credentials.tls:
        yield "redis.clients.jedis.SslOptions"


def _jedis_tls(access: ClientAccess) -> list[str]:
    """Return the statements that build the TLS options. Jedis cannot read PEM files, only Java key stores."""
    if not access.credentials.tls:
        return []
    files = tls_files(access)
    stores = []
    builder = ["var encryption = SslOptions.builder()"]
    if access.own_authority:
        stores += _trust_store(files["ca"])
        builder[-1] += '.trustStoreType("PKCS12")'
        builder.append("    .truststore(() -> new ByteArrayInputStream(store.toByteArray()), new char[0])")
    if access.mutual_tls:
        stores += _key_store(files["cert"], files["key"])
        builder.append('    .keyStoreType("PKCS12")')
        builder.append("    .keystore(() -> new ByteArrayInputStream(keyStore.toByteArray()), new char[0])")
    if not access.credentials.check_hostname:
        builder.append("    .sslVerifyMode(SslVerifyMode.CA)")
    builder[-1] += ".build();"
    return [*stores, *builder]


def _trust_store(ca: ClientFile) -> list[str]:
    return [
        'var authorities = KeyStore.getInstance("PKCS12");',
        "authorities.load(null, null);",
        f"try (var file = Files.newInputStream(Path.of({_path_expr(ca)}))) {{",
        '    for (var each : CertificateFactory.getInstance("X.509").generateCertificates(file)) {',
        '        authorities.setCertificateEntry("ca" + authorities.size(), each);',
        "    }",
        "}",
        "var store = new ByteArrayOutputStream();",
        "authorities.store(store, new char[0]);",
    ]


def _key_store(certificate: ClientFile, key: ClientFile) -> list[str]:
    return [
        'var identity = KeyStore.getInstance("PKCS12");',
        "identity.load(null, null);",
        f"try (var file = Files.newInputStream(Path.of({_path_expr(certificate)}))) {{",
        '    var chain = CertificateFactory.getInstance("X.509").generateCertificates(file)',
        "        .toArray(new Certificate[0]);",
        f'    var pem = Files.readString(Path.of({_path_expr(key)})).replaceAll("-----.*-----", "");',
        "    var key = KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm())",
        "        .generatePrivate(new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem)));",
        '    identity.setKeyEntry("client", key, new char[0], chain);',
        "}",
        "var keyStore = new ByteArrayOutputStream();",
        "identity.store(keyStore, new char[0]);",
    ]


def render_lettuce(access: ClientAccess) -> list[str]:
    """Return a snippet for Lettuce 6 and 7."""
    return _render_class(access, "Lettuce, 6 or 7", _lettuce_imports(access), _lettuce_body(access))


def _lettuce_body(access: ClientAccess) -> Iterator[str]:
    if access.credentials.user:
        yield f"var password = {_password_expr(access)};"
    if access.discovery.cluster_mode:
        client, options, target = "RedisClusterClient", "ClusterClientOptions", "nodes"
        yield "var nodes = List.of("
        yield from _argument_lines([_lettuce_uri(access, address) for address in access.addresses])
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
    option_calls = _lettuce_failover_options(access)
    if tls_files(access):
        yield from _lettuce_tls(access)
        option_calls.append(".sslOptions(encryption)")
    if option_calls:
        yield f"client.setOptions({options}.builder()"
        yield from indented([*option_calls, ".build());"])
    yield "try (var connection = client.connect()) {"
    yield '    connection.sync().set("key", "value");'
    yield '    System.out.println(connection.sync().get("key"));'
    yield "}"
    yield "client.shutdown();"
    if access.remap:
        yield "resources.shutdown();"


def _lettuce_failover_options(access: ClientAccess) -> list[str]:
    """Return the builder calls that let the client follow a failover."""
    if not follows_failovers(access):
        return []
    calls = [
        f"// {CONNECT_TIMEOUT_COMMENT}",
        f".socketOptions(SocketOptions.builder().connectTimeout(Duration.ofSeconds({CONNECT_TIMEOUT_SECONDS})).build())",
    ]
    if access.discovery.cluster_mode:
        # The timeout of `RedisURI` would also limit the first handshake, which a busy JVM then misses.
        calls += [
            "// Limit each command to two seconds. Otherwise one for a dead node waits for a minute.",
            ".timeoutOptions(TimeoutOptions.enabled(Duration.ofSeconds(2)))",
            "// Reload the slots regularly, to find the new primary after a failover.",
            ".topologyRefreshOptions(ClusterTopologyRefreshOptions.builder()",
            f"    .enablePeriodicRefresh(Duration.ofSeconds({TOPOLOGY_REFRESH_SECONDS})).build())",
        ]
    return calls


def _lettuce_tls(access: ClientAccess) -> list[str]:
    files = {name: f"new File({_path_expr(file)})" for name, file in tls_files(access).items()}
    builder = ["var encryption = SslOptions.builder()"]
    if access.own_authority:
        builder[-1] += f".trustManager({files['ca']})"
    if access.mutual_tls:
        builder.append(f"    .keyManager({files['cert']}, {files['key']}, null)")
    builder[-1] += ".build();"
    return builder


def _lettuce_primary(access: ClientAccess) -> Iterator[str]:
    """Yield the statement that builds the primary's URI, from its address or from the Sentinels."""
    mode_info = access.discovery
    if mode_info.mode == "standalone":
        yield f"var primary = {_lettuce_uri(access, access.addresses[0])};"
        return
    password = ", password" if mode_info.sentinel_auth else ""
    yield f"var primary = RedisURI.builder().withSentinelMasterId({string_literal(mode_info.primary_name)})"
    for address in access.addresses:
        yield f"    .withSentinel({string_literal(address.host)}, {address.port}{password})"
    # `withSsl` also applies to the Sentinels that were added before it.
    yield f"    {_lettuce_security(access)}.build();"


def _lettuce_imports(access: ClientAccess) -> Iterator[str]:
    cluster_mode = access.discovery.cluster_mode
    if follows_failovers(access):
        yield "io.lettuce.core.SocketOptions"
        yield "java.time.Duration"
    if not cluster_mode:
        if follows_failovers(access) or tls_files(access):
            yield "io.lettuce.core.ClientOptions"
        yield "io.lettuce.core.RedisClient"
    yield "io.lettuce.core.RedisURI"
    if tls_files(access):
        yield "io.lettuce.core.SslOptions"
        yield "java.io.File"
    if not access.credentials.check_hostname:
        yield "io.lettuce.core.SslVerifyMode"
    if cluster_mode:
        yield "io.lettuce.core.TimeoutOptions"
        yield "io.lettuce.core.cluster.ClusterClientOptions"
        yield "io.lettuce.core.cluster.ClusterTopologyRefreshOptions"
        yield "io.lettuce.core.cluster.RedisClusterClient"
    if access.remap:
        yield "io.lettuce.core.internal.HostAndPort"
        yield "io.lettuce.core.resource.ClientResources"
        yield "io.lettuce.core.resource.DnsResolvers"
        yield "io.lettuce.core.resource.MappingSocketAddressResolver"
    if _reads_password_file(access):
        yield from _FILE_IMPORTS
    if cluster_mode:
        yield "java.util.List"
    if access.remap:
        yield "java.util.Map"


def _lettuce_uri(access: ClientAccess, address: Address) -> str:
    address_calls = f".withHost({string_literal(address.host)}).withPort({address.port})"
    return f"RedisURI.builder(){address_calls}{_lettuce_security(access)}.build()"


def _lettuce_security(access: ClientAccess) -> str:
    """Return the URI builder calls that configure TLS and authentication for the servers."""
    credentials = access.credentials
    parts = ""
    if credentials.tls:
        parts += ".withSsl(true)"
    if not credentials.check_hostname:
        parts += ".withVerifyPeer(SslVerifyMode.CA)"
    if credentials.username:
        parts += f".withAuthentication({string_literal(credentials.username)}, password)"
    elif credentials.user:
        parts += ".withPassword(password.toCharArray())"
    return parts


def _render_class(access: ClientAccess, version: str, imports: Iterable[str], body: Iterable[str]) -> list[str]:
    return [
        f"// {version}",
        *required_files_comment(access, "//"),
        *(f"import {name};" for name in sorted(imports)),
        "",
        "public class Example {",
        "    public static void main(String[] args) throws Exception {",
        *indented(body, " " * 8),
        "    }",
        "}",
    ]


def _reads_password_file(access: ClientAccess) -> bool:
    credentials = access.credentials
    return bool(credentials.user and credentials.password_file)


def _password_expr(access: ClientAccess) -> str:
    credentials = access.credentials
    if not credentials.password_file:
        return f"System.getenv({string_literal(PASSWORD_VARIABLE)})"
    return f"Files.readAllLines(Path.of({string_literal(credentials.password_file)})).get(0)"


def _address_map(access: ClientAccess, constructor: str) -> list[str]:
    if not access.remap:
        return []

    def expression(address: Address) -> str:
        return f"{constructor}({string_literal(address.host)}, {address.port})"

    entries = [
        f"Map.entry({expression(announced)}, {expression(reachable)})" for announced, reachable in access.remap.items()
    ]
    return ["var addresses = Map.ofEntries(", *_argument_lines(entries)]


def _argument_lines(arguments: Sequence[str]) -> Iterator[str]:
    """Return a line for each argument of a call. The last line ends the statement."""
    lines = [f"{argument}," for argument in arguments[:-1]]
    lines.append(f"{arguments[-1]});")
    return indented(lines)
