"""Generates snippets for go-redis v9."""

from __future__ import annotations

from valkey_bootstrap.exports.client_access import ClientAccess
from valkey_bootstrap.exports.text import CA_VARIABLE, PASSWORD_VARIABLE, about_files, indented, quoted

_PANIC_ON_ERROR = ("if err != nil {", "\tpanic(err)", "}")

_CONSTRUCTORS = {
    "cluster": "redis.NewClusterClient(&redis.ClusterOptions",
    "standalone": "redis.NewClient(&redis.Options",
    "sentinel": "redis.NewFailoverClient(&redis.FailoverOptions",
}


def go_redis(access: ClientAccess) -> list[str]:
    body = [
        *_password(access),
        *_encryption(access),
        *_address_map(access),
        f"client := {_CONSTRUCTORS[access.discovery.mode]}{{",
        *indented(_options(access), "\t"),
        "})",
        "defer client.Close()",
        "ctx := context.Background()",
        'if err := client.Set(ctx, "key", "value", 0).Err(); err != nil {',
        "\tpanic(err)",
        "}",
        'value, err := client.Get(ctx, "key").Result()',
        *_PANIC_ON_ERROR,
        "fmt.Println(value)",
    ]
    comment = about_files(access, "//")
    if comment:
        # Without a blank line, Go treats the comment as package documentation.
        comment.append("")
    return [
        *comment,
        "package main",
        "",
        "import (",
        *indented((quoted(name) for name in _imports(access)), "\t"),
        "",
        '\t"github.com/redis/go-redis/v9"',
        ")",
        "",
        "func main() {",
        *indented(body, "\t"),
        "}",
    ]


def _contacts(access: ClientAccess) -> dict[str, str]:
    """Return the option fields that tell the client how to find the servers."""
    discovery = access.discovery
    addresses = [quoted(str(each)) for each in access.addresses]
    if discovery.mode == "standalone":
        return {"Addr": addresses[0]}
    listed = f"[]string{{{', '.join(addresses)}}}"
    if discovery.mode == "cluster":
        return {"Addrs": listed}
    fields = {"MasterName": quoted(discovery.primary_name), "SentinelAddrs": listed}
    if discovery.sentinel_auth:
        fields["SentinelPassword"] = "password"
    return fields


def _options(access: ClientAccess) -> list[str]:
    login = access.credentials
    fields = _contacts(access)
    if login.username:
        fields["Username"] = quoted(login.username)
    if login.user:
        fields["Password"] = "password"  # noqa: S105 -- a variable's name
    if login.tls:
        fields["TLSConfig"] = "encryption"
    # Align the values as gofmt does.
    width = max(map(len, fields)) + len(":")
    options = [f"{name + ':':<{width}} {value}," for name, value in fields.items()]
    if access.remap:
        options += _dialer(access)
    return options


def _imports(access: ClientAccess) -> list[str]:
    """Return only the imports that the snippet uses, since Go rejects unused ones."""
    login = access.credentials
    reads_ca = access.own_authority
    used = {
        "context": True,
        "crypto/tls": login.tls,
        "crypto/x509": reads_ca,
        "fmt": True,
        "net": bool(access.remap),
        "os": bool(login.user) or reads_ca,
        "strings": bool(login.user and login.password_file),
    }
    return [name for name, is_used in used.items() if is_used]


def _password(access: ClientAccess) -> list[str]:
    login = access.credentials
    if not login.user:
        return []
    if not login.password_file:
        return [f"password := os.Getenv({quoted(PASSWORD_VARIABLE)})"]
    return [
        f"secret, err := os.ReadFile({quoted(login.password_file)})",
        *_PANIC_ON_ERROR,
        'password := strings.TrimSuffix(strings.SplitN(string(secret), "\\n", 2)[0], "\\r")',
    ]


def _encryption(access: ClientAccess) -> list[str]:
    login = access.credentials
    if not login.tls:
        return []
    if not access.own_authority:
        return ["encryption := &tls.Config{}"]
    return [
        f"authorities, err := os.ReadFile({_ca_file(access)})",
        *_PANIC_ON_ERROR,
        "trusted := x509.NewCertPool()",
        "if !trusted.AppendCertsFromPEM(authorities) {",
        '\tpanic("the file with the authorities contains no certificate")',
        "}",
        "encryption := &tls.Config{RootCAs: trusted}",
    ]


def _ca_file(access: ClientAccess) -> str:
    login = access.credentials
    if not login.ca_file:
        return f"os.Getenv({quoted(CA_VARIABLE)})"
    return quoted(login.ca_file)


def _address_map(access: ClientAccess) -> list[str]:
    if not access.remap:
        return []
    entries = (f"{quoted(str(announced))}: {quoted(str(reachable))}," for announced, reachable in access.remap.items())
    return ["addresses := map[string]string{", *indented(entries, "\t"), "}"]


def _dialer(access: ClientAccess) -> list[str]:
    """Return the option that remaps addresses. It replaces the go-redis dialer, so it must also handle TLS."""
    dialer = "&tls.Dialer{Config: encryption}" if access.credentials.tls else "&net.Dialer{}"
    return [
        "Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {",
        "\tif mapped, ok := addresses[addr]; ok {",
        "\t\taddr = mapped",
        "\t}",
        f"\treturn ({dialer}).DialContext(ctx, network, addr)",
        "},",
    ]
