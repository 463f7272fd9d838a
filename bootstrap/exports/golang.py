"""Generates snippets for go-redis v9."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from valkey_bootstrap.exports.client_access import ClientAccess, follows_failovers, tls_files
from valkey_bootstrap.exports.text import (
    CONNECT_TIMEOUT_COMMENT,
    PASSWORD_VARIABLE,
    indented,
    path_expression,
    required_files_comment,
    string_literal,
)

_PANIC_ON_ERROR = ("if err != nil {", "\tpanic(err)", "}")

_DIAL_TIMEOUT = "500 * time.Millisecond"
"""Half that of other libraries: go-redis 9.22 dials a dead node ten times before a command tries another one.

Older versions of go-redis 9 lack `DialerRetries`, and would not compile with it.
"""

_RELOAD_SLOTS = (
    "ctx, cancel := context.WithCancel(context.Background())",
    "defer cancel()",
    "// Reload the slots every second, because a failed connection does not make go-redis do so.",
    "go func() {",
    "\tfor ctx.Err() == nil {",
    "\t\ttime.Sleep(time.Second)",
    "\t\tclient.ReloadState(ctx)",
    "\t}",
    "}()",
)
"""`ClusterStateReloadInterval` does the same, but needs go-redis 9.18."""

_VERIFY_ONLY_CA = (
    "// The certificate has no hostnames, so skip the default verification and check only the CA.",
    "encryption.InsecureSkipVerify = true",
    "encryption.VerifyConnection = func(state tls.ConnectionState) error {",
    "\toptions := x509.VerifyOptions{Roots: encryption.RootCAs, Intermediates: x509.NewCertPool()}",
    "\tfor _, intermediate := range state.PeerCertificates[1:] {",
    "\t\toptions.Intermediates.AddCert(intermediate)",
    "\t}",
    "\t_, err := state.PeerCertificates[0].Verify(options)",
    "\treturn err",
    "}",
)

_CONSTRUCTORS = {
    "cluster": "redis.NewClusterClient(&redis.ClusterOptions",
    "standalone": "redis.NewClient(&redis.Options",
    "sentinel": "redis.NewFailoverClient(&redis.FailoverOptions",
}

_path_expr = partial(path_expression, read_variable='os.Getenv("{}")')


def render_go_redis(access: ClientAccess) -> list[str]:
    body = [
        *_password_lines(access),
        *_tls_lines(access),
        *_address_map(access),
        f"client := {_CONSTRUCTORS[access.discovery.mode]}{{",
        *indented(_options(access), "\t"),
        "})",
        "defer client.Close()",
        *(_RELOAD_SLOTS if access.discovery.cluster_mode else ["ctx := context.Background()"]),
        'if err := client.Set(ctx, "key", "value", 0).Err(); err != nil {',
        "\tpanic(err)",
        "}",
        'value, err := client.Get(ctx, "key").Result()',
        *_PANIC_ON_ERROR,
        "fmt.Println(value)",
    ]
    comment = required_files_comment(access, "//")
    if comment:
        # Without a blank line, Go treats the comment as package documentation.
        comment.append("")
    return [
        *comment,
        "package main",
        "",
        "import (",
        *indented((string_literal(name) for name in _imports(access)), "\t"),
        "",
        '\t"github.com/redis/go-redis/v9"',
        ")",
        "",
        "func main() {",
        *indented(body, "\t"),
        "}",
    ]


def _address_fields(access: ClientAccess) -> dict[str, str]:
    """Return the option fields that tell the client how to find the servers."""
    mode_info = access.discovery
    addresses = [string_literal(str(address)) for address in access.addresses]
    if mode_info.mode == "standalone":
        return {"Addr": addresses[0]}
    address_slice = f"[]string{{{', '.join(addresses)}}}"
    if mode_info.cluster_mode:
        return {"Addrs": address_slice}
    fields = {"MasterName": string_literal(mode_info.primary_name), "SentinelAddrs": address_slice}
    if mode_info.sentinel_auth:
        fields["SentinelPassword"] = "password"
    return fields


def _options(access: ClientAccess) -> list[str]:
    credentials = access.credentials
    fields = _address_fields(access)
    if credentials.username:
        fields["Username"] = string_literal(credentials.username)
    if credentials.user:
        fields["Password"] = "password"  # noqa: S105 -- a variable's name
    if credentials.tls:
        fields["TLSConfig"] = "encryption"
    options = _aligned(fields)
    if follows_failovers(access):
        options += [f"// {CONNECT_TIMEOUT_COMMENT}", f"DialTimeout: {_DIAL_TIMEOUT},"]
    if access.remap:
        options += _dialer(access)
    return options


def _aligned(elements: Mapping[str, str]) -> list[str]:
    """Return the lines of a struct or map literal, with the values aligned as gofmt does."""
    width = max(map(len, elements)) + len(":")
    return [f"{key + ':':<{width}} {value}," for key, value in elements.items()]


def _imports(access: ClientAccess) -> list[str]:
    """Return only the imports that the snippet uses, since Go rejects unused ones."""
    credentials = access.credentials
    reads_ca = access.own_authority
    used = {
        "context": True,
        "crypto/tls": credentials.tls,
        "crypto/x509": reads_ca or (credentials.tls and not credentials.check_hostname),
        "fmt": True,
        "net": bool(access.remap),
        "os": bool(credentials.user) or reads_ca or (access.mutual_tls and not credentials.certificate),
        "strings": bool(credentials.user and credentials.password_file),
        "time": follows_failovers(access) or bool(access.remap),
    }
    return [name for name, is_used in used.items() if is_used]


def _password_lines(access: ClientAccess) -> list[str]:
    credentials = access.credentials
    if not credentials.user:
        return []
    if not credentials.password_file:
        return [f"password := os.Getenv({string_literal(PASSWORD_VARIABLE)})"]
    return [
        f"secret, err := os.ReadFile({string_literal(credentials.password_file)})",
        *_PANIC_ON_ERROR,
        'password := strings.TrimSuffix(strings.SplitN(string(secret), "\\n", 2)[0], "\\r")',
    ]


def _tls_lines(access: ClientAccess) -> list[str]:
    if not access.credentials.tls:
        return []
    files = tls_files(access)
    lines = ["encryption := &tls.Config{}"]
    if access.own_authority:
        lines = [
            f"authorities, err := os.ReadFile({_path_expr(files['ca'])})",
            *_PANIC_ON_ERROR,
            "trusted := x509.NewCertPool()",
            "if !trusted.AppendCertsFromPEM(authorities) {",
            '\tpanic("the CA file contains no certificates")',
            "}",
            "encryption := &tls.Config{RootCAs: trusted}",
        ]
    if access.mutual_tls:
        lines += [
            f"certificate, err := tls.LoadX509KeyPair({_path_expr(files['cert'])}, {_path_expr(files['key'])})",
            *_PANIC_ON_ERROR,
            "encryption.Certificates = []tls.Certificate{certificate}",
        ]
    if not access.credentials.check_hostname:
        lines += _VERIFY_ONLY_CA
    return lines


def _address_map(access: ClientAccess) -> list[str]:
    if not access.remap:
        return []
    entries = {
        string_literal(str(announced)): string_literal(str(reachable)) for announced, reachable in access.remap.items()
    }
    return ["addresses := map[string]string{", *indented(_aligned(entries), "\t"), "}"]


def _dialer(access: ClientAccess) -> list[str]:
    """Return the option that remaps addresses. It replaces the go-redis dialer, with its timeout and TLS."""
    dialer = f"&net.Dialer{{Timeout: {_DIAL_TIMEOUT}}}"
    if access.credentials.tls:
        dialer = f"&tls.Dialer{{NetDialer: {dialer}, Config: encryption}}"
    return [
        "Dialer: func(ctx context.Context, network, addr string) (net.Conn, error) {",
        "\tif mapped, ok := addresses[addr]; ok {",
        "\t\taddr = mapped",
        "\t}",
        f"\tdialer := {dialer}",
        "\treturn dialer.DialContext(ctx, network, addr)",
        "},",
    ]
