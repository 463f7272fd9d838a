"""Defines the interface to a node. `resp.py` implements it for real servers, and the fakes for in-memory ones."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, get_args

from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.spec import DEFAULT_USER, PASSWORD_VARIABLE
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import (
    HIDDEN,
    NodeView,
    PollFailure,
    PollFailureCode,
    View,
    attached_ports,
    flavor_of,
    keys_by_database,
    make_view,
    parse_info,
    version_of,
)
from valkey_bootstrap.redaction import escape_control_chars

if TYPE_CHECKING:
    import ssl

RawCommand = Sequence[str | bytes]
"""A command whose arguments may be bytes, since keys can be binary."""


@dataclass(frozen=True, slots=True)
class ServerError:
    """An error reply from a server, which is returned as a value instead of being raised."""

    text: str

    def __str__(self) -> str:
        return self.text


Reply = Any
"""A decoded reply: a string, a number, None, a list of replies, or a `ServerError`."""

Query = Callable[[Command], Awaitable[Reply]]
"""Runs one command on an open connection."""


def escape_reply(reply: Reply) -> Reply:
    """Return a reply with its control characters escaped, so that it is safe to print to a terminal."""
    if isinstance(reply, str):
        return escape_control_chars(reply)
    if isinstance(reply, list):
        return [escape_reply(item) for item in reply]
    return reply


NEEDS_CLIENT_CERTIFICATE = "it may require a client certificate"
CLIENT_CERTIFICATE_HINT = "pass one with --tls-cert and --tls-key"


class Unreachable(NodeFailed):
    """A node could not be queried: the connection failed or was lost, authentication failed, or a reply timed out.

    Clients format the message as "ADDRESS REASON". The code is a `PollFailureCode`, except that ``login-failed``
    replaces ``login``.
    """

    default_code = "unreachable"

    def with_node(self, name: str) -> Unreachable:
        """Return a copy of this error that includes the node's name as well as its address."""
        message = self.message if self.message.startswith(name) else f"{name} at {self.message}"
        return type(self)(
            message, code=self.code, hint=self.cli_hint, nodes={name: self.message.removeprefix(f"{name} ")}
        )


class ForeignServer(Unreachable):
    """A managed node is stopped, and another process accepts connections at its address."""


class NotAMember(Unreachable):
    """An address that an external cluster announces reaches a server outside that cluster."""


class SnapshotRefused(Unreachable):
    """A server does not allow this user to replicate, or lacks the command, as is usual on managed services."""

    default_code = "refused"


@dataclass(frozen=True, slots=True)
class Credentials:
    """The authentication and TLS settings that a client needs to connect to nodes.

    Connections use `password` and `ca`. Printed commands and code snippets refer to the files instead, since the
    password never appears in a plan, an event, a record or a message.

    Args:
        password: the user's password. None without authentication, or if the password is unknown.
        user: the user to authenticate as. None without authentication, or for the default user.
        password_file: the file whose first line is the password, "" if there is none.
        tls: whether connections are encrypted.
        ca: the trusted CA certificates in PEM format. "" uses `ca_file`, or else the system's trust store.
        ca_file: the file that contains `ca`, "" if there is none.
        certificate: the path of the client certificate, "" for none.
        key: the path of the client certificate's key.
        key_password: the passphrase of this key, if it has one.
        key_password_file: the file whose first line is this passphrase, "" if there is none.
        check_hostname: whether a server's certificate must name its host. The CA is verified in any case.
        strict: whether the certificates pass `ssl.VERIFY_X509_STRICT`, the default since Python 3.13. If not, clients
            that are created for you disable that flag.
    """

    password: str | None = field(default=None, repr=False)
    user: str | None = None
    password_file: str = ""
    tls: bool = False
    ca: str = field(default="", repr=False)
    ca_file: str = ""
    certificate: str = ""
    key: str = ""
    key_password: str | None = field(default=None, repr=False)
    key_password_file: str = ""
    check_hostname: bool = field(default=True, repr=False)
    strict: bool = field(default=True, repr=False)
    # Whether a URL has ``ssl_cert_reqs=none``. That option is ignored, which a certificate error points out.
    has_cert_reqs_none: bool = field(default=False, repr=False, compare=False, kw_only=True)

    @property
    def username(self) -> str | None:
        """The user name to pass to clients. None without authentication, and for the default user."""
        return None if self.user == DEFAULT_USER else self.user

    @property
    def flags(self) -> tuple[str, ...]:
        """The command-line flags for these credentials. A password without a file comes from the environment."""
        values = {
            "--user": self.username,
            "--password-file": self.password_file,
            "--tls-ca": self.ca_file,
            "--tls-cert": self.certificate,
            "--tls-key": self.key,
            "--tls-key-password-file": self.key_password_file,
        }
        args = []
        if self.tls:
            args.append("--tls")
        for flag, value in values.items():
            if value:
                args += [flag, value]
        return tuple(args)

    @property
    def cli_variable(self) -> str:
        """The environment variable assignment that passes the password to ``valkey-cli``, as a command prefix."""
        if not self.user:
            return ""
        return f"REDISCLI_AUTH={self.password_in_shell} "

    @property
    def password_in_shell(self) -> str:
        """A shell expression that expands to the password, read from its file or its environment variable."""
        if self.password_file:
            return f'"$(head -n 1 {shlex.quote(self.password_file)})"'
        return f'"${PASSWORD_VARIABLE}"'

    def cli_flags(self, ca_file: str = "") -> str:
        """Return the flags of ``valkey-cli`` for user and TLS.

        Args:
            ca_file: the path at which ``valkey-cli`` finds the certificates to trust; "" for `self.ca_file`.
        """
        args = []
        if self.username:
            args += ["--user", self.username]
        if self.tls:
            args.append("--tls")
            if self.ca_file:
                args += ["--cacert", ca_file or self.ca_file]
            if self.certificate:
                args += ["--cert", self.certificate]
            if self.key:
                args += ["--key", self.key]
        return "".join(f"{shlex.quote(arg)} " for arg in args)

    def tls_context(self) -> ssl.SSLContext | None:
        """Return a new TLS context with these settings, or None for plain text.

        Raises:
            UsageError: the certificates or the key cannot be used.
        """
        if not self.tls:
            return None
        import ssl

        # `ssl` accepts only ASCII, but comments between the certificates may contain other characters, and the file may
        # begin with a byte order mark.
        trusted = self.ca.encode("ascii", "ignore").decode()
        try:
            if trusted:
                context = ssl.create_default_context(cadata=trusted)
            else:
                context = ssl.create_default_context(cafile=self.ca_file or None)
        except ssl.SSLError as error:
            raise not_pem_error("CA certificate") from error
        except OSError as error:
            raise UsageError(f"`{self.ca_file}` cannot be read: {error.strerror}", code="bad-certificates") from error
        # Since Python 3.13, the default flags reject CAs that servers and other clients accept.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.check_hostname = self.check_hostname
        if self.certificate:
            try:
                # Without a password, OpenSSL would prompt for one on the terminal.
                context.load_cert_chain(self.certificate, self.key or None, self.key_password or "")
            except OSError as error:  # includes `ssl.SSLError`
                raise UsageError(
                    f"the client certificate `{self.certificate}` cannot be used: {error.strerror or error}",
                    code="bad-certificates",
                    hint="pass a matching pair of PEM files as certificate and key; if the key has a passphrase,"
                    " pass it with --tls-key-password-file FILE",
                ) from error
        return context


DISCOVERY_KWARGS: Mapping[str, float | None] = {"socket_timeout": 1.0, "socket_connect_timeout": 1.0, "retry": None}
"""Makes redis-py ask the next node for the primary after a second. By default, a frozen Sentinel costs a minute."""


def must_relax_verification(credentials: Credentials) -> bool:
    """Return whether this Python rejects the certificates by default.

    Only then do clients get the option against it, since valkey-py and redis-py before 7 do not accept that option.
    """
    return not credentials.strict and sys.version_info >= (3, 13)


def auth_kwargs(credentials: Credentials) -> dict[str, Any]:
    """Return the authentication and TLS keyword arguments for redis-py and valkey-py."""
    kwargs: dict[str, Any] = {}
    if credentials.tls:
        kwargs["ssl"] = True
        if credentials.ca_file:
            kwargs["ssl_ca_certs"] = credentials.ca_file
        elif credentials.ca:
            kwargs["ssl_ca_data"] = credentials.ca
        client_cert = {
            "ssl_certfile": credentials.certificate,
            "ssl_keyfile": credentials.key,
            "ssl_password": credentials.key_password,
        }
        kwargs |= {name: value for name, value in client_cert.items() if value}
        if not credentials.check_hostname:
            kwargs["ssl_check_hostname"] = False
        if must_relax_verification(credentials):
            import ssl

            kwargs["ssl_exclude_verify_flags"] = [ssl.VERIFY_X509_STRICT]
    if credentials.username is not None:
        kwargs["username"] = credentials.username
    if credentials.password is not None:
        kwargs["password"] = credentials.password
    return kwargs


def not_pem_error(description: str) -> UsageError:
    """Return the error for a certificate that was passed in a non-PEM format, or as a file path."""
    hint = "pass the contents of a PEM file, including `-----BEGIN CERTIFICATE-----`"
    return UsageError(f"the {description} is not in PEM format", code="bad-certificates", hint=hint)


class StreamingClient(Protocol):
    """A connection that sends and receives data in chunks; see `NodeClient.streaming`."""

    async def run_packed(self, chunks: Iterable[bytes], count: int, *, within: float) -> Sequence[Reply]:
        """Run `count` pre-encoded commands like `run_raw`, without holding all of them in memory."""

    @property
    def connected(self) -> bool:
        """Whether the connection is open, and the server has not closed it."""

    async def send_command(self, command: RawCommand) -> None:
        """Send a command without reading its reply."""

    async def receive_verbatim(self, within: float | None) -> Reply:
        """Read a reply or a message. Simple strings are `str`, bulk strings are `bytes`, and errors keep ``ERR``."""

    async def snapshot(
        self, write: Callable[[bytes], Awaitable[None]], on_start: Callable[[], None], seconds: float
    ) -> None:
        """Receive an RDB snapshot, as a replica would. `on_start` is called at the point in time that it captures."""


class NodeClient(Protocol):
    """A connection to one node. The first command opens it. If it is lost, the next command opens it again."""

    verify_peer: Callable[[], Awaitable[None]] | None = None
    """Called for each new connection, before anything is sent. It raises `Unreachable` to refuse the connection."""

    verify_member: Callable[[Query], Awaitable[None]] | None = None
    """The same after authentication, for a check that queries the server."""

    async def run(self, *commands: Command) -> Sequence[Reply]:
        """Send commands in one round trip, and return their replies in order. Raises `Unreachable`."""

    async def run_raw(self, *commands: RawCommand, within: float | None = None) -> Sequence[Reply]:
        """Run commands like `run`, but return strings as raw bytes, except in error replies.

        `within` is the total timeout for all replies, in seconds. None uses the client's default timeout.
        """

    def streaming(self) -> StreamingClient:
        """Return this connection for data that does not fit into memory. Only clients of real servers support that."""
        raise TypeError(f"{type(self).__name__} cannot stream data: that needs a connection to a real server")

    async def acknowledge(self) -> None:
        """Make a replica acknowledge its replication offset immediately. This has no effect on a primary.

        After a full sync, a primary sends no further writes until the replica has acknowledged the sync. That can take
        a second, and writes during that second are lost if the primary fails.
        """

    async def poll(self) -> View:
        """Query the node for a `NodeView`. On failure, return a `PollFailure` instead of raising."""
        try:
            return parse_poll(await self.run(*POLL_COMMANDS))
        except Unreachable as error:
            return failure_from_error(error)

    async def aclose(self) -> None:
        """Close the connection."""


def failure_from_error(error: Unreachable) -> PollFailure:
    """Return the view of a node that could not be queried."""
    _address, _, reason = error.message.partition(" ")
    if isinstance(error, ForeignServer):
        return PollFailure(f"stopped, and {error.message}", stopped=True, port_taken=True)
    if error.code == "login-failed":
        return PollFailure(reason, "login")
    code: PollFailureCode = next((known for known in get_args(PollFailureCode) if known == error.code), "unreachable")
    return PollFailure(reason, code, mismatch=isinstance(error, NotAMember))


Connect = Callable[[Address], Awaitable[NodeClient]]

Connector = Callable[[Credentials], Connect]
"""Returns the function that connects to nodes with these credentials."""

POLL_COMMANDS: tuple[Command, ...] = (
    # Each INFO requests one section, because servers before 7.0 accept only one. Their version must still be read, in
    # order to report it as unsupported.
    ("INFO", "server"),
    ("INFO", "replication"),
    ("INFO", "keyspace"),
    ("INFO", "cluster"),
    ("CLUSTER", "INFO"),
    ("CLUSTER", "NODES"),
    ("CLUSTER", "SLOTS"),
    ("FUNCTION", "LIST"),
)


def _readable_key_counts(info: Mapping[str, str]) -> dict[str, int]:
    try:
        return dict(keys_by_database(info))
    except ValueError:
        return {}


def parse_poll(replies: Sequence[Reply]) -> View:
    """Parse the replies to `POLL_COMMANDS` into a view. An invalid reply results in a `PollFailure` that quotes it."""
    *sections, cluster, nodes, slots, functions = replies
    for reply in sections:
        if isinstance(reply, ServerError):
            return failure_from_reply(reply)
    info: Mapping[str, str] = {key: value for section in sections for key, value in parse_info(str(section)).items()}
    if info.get("cluster_enabled") != "1":
        return NodeView(
            id="",
            flavor=flavor_of(info),
            version=version_of(info),
            cluster_mode=False,
            link=info.get("master_link_status", ""),
            attached=tuple(attached_ports(info)),
            keys=_readable_key_counts(info),
        )
    hidden = isinstance(cluster, ServerError) and cluster.text.startswith("NOPERM")
    required = (nodes, slots) if hidden else (cluster, nodes, slots)
    for reply in required:
        if isinstance(reply, ServerError):
            return failure_from_reply(reply)
    if isinstance(functions, ServerError) and functions.text.startswith("LOADING"):
        # Since Valkey 8, a loading server accepts the other poll commands, but does not know all its keys yet.
        return failure_from_reply(functions)
    cluster_info = {"cluster_state": HIDDEN} if hidden else parse_info(str(cluster))
    state = cluster_info.get("cluster_state", "fail")
    try:
        return make_view({**info, **cluster_info}, state, str(nodes), slots, functions)
    except ValueError as error:
        return PollFailure(f"its replies cannot be parsed: {error}", "garbage")


def failure_from_reply(error: ServerError) -> PollFailure:
    """Return the view of a node that replied to a poll with an error."""
    if error.text.startswith(("NOAUTH", "WRONGPASS")):
        return PollFailure(f"rejects the credentials: {error.text}", "login")
    if error.text.startswith("NOPERM"):
        return PollFailure(f"rejects a command: {error.text}", "forbidden")
    return PollFailure.busy(error.text)
