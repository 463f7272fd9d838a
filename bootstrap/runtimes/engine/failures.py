"""Translates Docker SDK errors into this package's errors, which explain what happened and what to do."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.client import IncompleteRead

from docker.credentials.errors import StoreError
from docker.errors import APIError, DockerException, ImageNotFound, NotFound
from urllib3.exceptions import HTTPError

from valkey_bootstrap.errors import BootstrapError, Conflict, NodeFailed, PortTaken, RuntimeUnavailable, UsageError
from valkey_bootstrap.planning.addressing import lost_address_hint
from valkey_bootstrap.planning.plan import Container, PlannedNode
from valkey_bootstrap.planning.spec import DEFAULT_IMAGE
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.runtimes import listening
from valkey_bootstrap.runtimes.engine.connection import endpoint, machine_of, no_engine, silent_engine, uses_proxy

API_SECONDS = 30
"""The timeout for one engine API call. Even on a busy machine, a container starts in far less time."""

_SHOWN_NAMES = 4
_REMOVERS = {"network": "network rm", "container": "rm", "volume": "volume rm"}
_SDK_PREFIX = "Error while fetching server API version: "
_GROUP_HINT = "let your user use Docker (`sudo usermod -aG docker $USER`, then log in again), or use --runtime process"


@contextmanager
def engine_errors(
    what: str,
    *,
    mapped: Callable[[APIError], BootstrapError | None] | None = None,
    seconds: int = API_SECONDS,
) -> Iterator[None]:
    """Translate SDK errors raised in the block into this package's errors.

    Args:
        action: what the block does, phrased to follow "Docker refused to".
        map_error: translates the API errors that it recognises. If it returns None, a generic message is used.
        timeout: the request timeout in seconds, used only in the message.
    """
    try:
        yield
    except APIError as error:
        known = mapped(error) if mapped else None
        raise known or _refused(what, error) from error
    # The SDK raises one of these when it cannot reach the engine. Errors from `requests` are OSErrors, and `urllib3`
    # errors occur when a stream is interrupted.
    except (DockerException, OSError, HTTPError) as error:
        raise unavailable(error, seconds) from error


def said_by(error: APIError) -> str:
    """Return the engine's own explanation of an error."""
    return str(error.explanation or error).strip()


def _refused(what: str, error: APIError) -> BootstrapError:
    said = said_by(error)
    if no_space(said):
        return _full(what)
    return RuntimeUnavailable(
        f"Docker refused to {what}: {said}",
        code="engine-refused",
        hint="see the log of Docker, for example with `journalctl -u docker`",
    )


def no_space(said: str) -> bool:
    return "no space left" in said.lower()


def _full(what: str) -> RuntimeUnavailable:
    return RuntimeUnavailable(
        f"Docker has no space left to {what}",
        code="no-space",
        hint="free some space: `docker system df` shows what uses it",
    )


def unavailable(error: BaseException, seconds: int) -> RuntimeUnavailable:
    """Return an error that explains why the engine is unavailable. Its code is ``no-engine`` if there is none."""
    where = endpoint()
    causes = list(_causes(error))
    if _has_cause(causes, PermissionError):
        return RuntimeUnavailable(
            f"no permission to use the Docker Engine at {where}", code="engine-permission", hint=_GROUP_HINT
        )
    obstacle = _obstacle(where, _reason(error, causes), causes)
    if obstacle:
        return obstacle
    if _has_cause(causes, FileNotFoundError, ConnectionRefusedError) or "Connection refused" in str(error):
        return no_engine()
    if _has_cause(causes, TimeoutError) or "timed out" in str(error).lower():
        return silent_engine(seconds)
    if _has_cause(causes, ConnectionError, IncompleteRead):
        return RuntimeUnavailable(
            f"the Docker Engine at {where} ended the connection",
            code="engine-gone",
            hint="see whether Docker still runs, then run the same command again",
        )
    return RuntimeUnavailable(
        f"the Docker Engine at {where} cannot be used: {_reason(error, causes)}",
        code="engine-gone",
        hint=no_engine().hint,
    )


def _obstacle(where: str, reason: str, causes: Sequence[BaseException]) -> RuntimeUnavailable | None:
    """Return an error if a credential helper or a proxy failed, rather than the engine itself."""
    store_error = next((each for each in causes if isinstance(each, StoreError)), None)
    if store_error:
        return RuntimeUnavailable(
            f"Docker's credentials for registries cannot be read: {store_error}",
            code="no-credentials",
            hint="install this program, or remove `credsStore` and `credHelpers` from Docker's config.json",
        )
    if _has_cause(causes, OSError) and uses_proxy():
        return RuntimeUnavailable(
            f"the Docker Engine at {where} cannot be reached through a proxy: {reason}",
            code="engine-gone",
            hint=f"if it needs no proxy, run `export NO_PROXY=$NO_PROXY,{machine_of(where)}`",
        )
    return None


def _has_cause(causes: Iterable[BaseException], *kinds: type[BaseException]) -> bool:
    return any(isinstance(each, kinds) for each in causes)


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and all its causes, which the SDK's dependencies store in several different attributes."""
    pending = [error]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        inner = (each.__cause__, each.__context__, getattr(each, "reason", None), *each.args)
        pending += [cause for cause in inner if isinstance(cause, BaseException)]


def _reason(error: BaseException, causes: Iterable[BaseException]) -> str:
    """Return the operating system's message if there is one, otherwise the first sentence of the SDK's message."""
    words = [each.strerror for each in causes if isinstance(each, OSError) and each.strerror]
    if words:
        text = words[-1]
    else:
        text, _, _ = str(error).removeprefix(_SDK_PREFIX).partition(". ")
    return text[:1].lower() + text[1:].rstrip(".")


def no_image(message: str, hint: str) -> RuntimeUnavailable:
    return RuntimeUnavailable(message, code="no-image", hint=hint)


def bad_name(image: str, error: APIError) -> BootstrapError | None:
    """Return the error for a malformed image name, or None if the request failed for another reason."""
    _, mark, why = said_by(error).rpartition("invalid reference format")
    if not mark:
        return None
    return UsageError(
        f"{image} is not the name of an image{why}",
        code="invalid-image",
        hint=f"use a name such as {DEFAULT_IMAGE}, in lower case",
    )


def no_server(image: str, said: str = "") -> RuntimeUnavailable:
    """Return the error for an image without a server, or with a server that does not report its version.

    Args:
        output: what the server printed instead of its version, or "" if the image has no server.
    """
    if said:
        message = f"the server of the image {image} does not tell its version: {said.splitlines()[0]}"
    else:
        message = f"the image {image} has neither valkey-server nor redis-server on its PATH"
    return RuntimeUnavailable(message, code="no-server-in-image", hint=f"use --image {DEFAULT_IMAGE}")


def pull_error(image: str, error: APIError) -> BootstrapError:
    return bad_name(image, error) or not_pulled(image, said_by(error))


def not_pulled(image: str, reason: str) -> BootstrapError:
    if no_space(reason):
        return _full(f"pull {image}")
    return no_image(
        f"{image} could not be pulled: {reason}",
        "check the name and the connection to the registry; or load the image with `docker load`, "
        "or use --runtime process",
    )


def silent_pull(image: str, seconds: float) -> RuntimeUnavailable:
    return no_image(
        f"{image} could not be pulled: no data arrived for {seconds:g} s",
        f"see whether `docker pull {image}` works, or load the image with `docker load`",
    )


def lacks_program(error: APIError) -> bool:
    """Return whether a container failed to start because its image does not contain the binary."""
    return _NO_PROGRAM.search(said_by(error)) is not None


def gone(error: APIError) -> bool:
    """Return whether a container was removed after it was listed, or is being removed now."""
    return isinstance(error, NotFound) or "marked for removal" in said_by(error)


def control_error(cluster: str, node: str, error: APIError) -> BootstrapError | None:
    """Return the error for stopping, killing or pausing a node that is not running, or None for other failures."""
    # Podman reports "container state improper".
    if gone(error) or re.search("is not running|state improper", said_by(error)):
        return not_running(cluster, node)
    return None


def not_running(cluster: str, node: str) -> NodeFailed:
    return NodeFailed(
        f"{node} is not running", code="not-running", hint=f"start it: `valkey-bootstrap start {cluster}`"
    )


def start_error(node: PlannedNode, error: APIError) -> BootstrapError | None:
    """Return the error for a container that could not be created or started, or None if the cause is unknown."""
    said = said_by(error)
    assert node.container is not None
    for pattern, failure in _START_FAILURES:
        if pattern.search(said):
            return failure(node, node.container, said)
    if isinstance(error, ImageNotFound):
        return no_image(
            f"the image {node.container.image} was removed meanwhile", "run the same command again: it pulls the image"
        )
    if error.status_code == HTTPStatus.CONFLICT:
        return name_taken("container", [node.name])
    return None


def name_taken(kind: str, names: Sequence[str]) -> Conflict:
    """Return the error for networks, containers or volumes that have planned names but belong to something else."""
    if len(names) > 1:
        they = f"{kind}s {listing(names, _SHOWN_NAMES)} exist and do"
    else:
        they = f"{kind} {names[0]} exists and does"
    removal = f"docker {_REMOVERS[kind]} {' '.join(names[:_SHOWN_NAMES])}"
    return Conflict(
        f"the {they} not belong to this cluster",
        code=f"{kind}-taken",
        hint=f"choose another --name, or remove what you do not need: `{removal}`",
    )


def _port_taken(node: PlannedNode, _container: Container, said: str) -> BootstrapError:
    match = _PUBLISHED.search(said)
    port = int(match["port"]) if match else node.addresses.host.port
    holder = listening.holders([port])[port]
    return PortTaken(f"port {port} of {node.name} was taken by {holder}", ports={port: holder})


def _bad_publish(_node: PlannedNode, container: Container, said: str) -> BootstrapError:
    match = _PUBLISHED.search(said)
    host = match["host"] if match else container.published[-1].host
    return RuntimeUnavailable(
        f"ports cannot be published at {host}: the machine that runs Docker does not have this address",
        code="bad-publish",
        hint=f"{lost_address_hint(host)}; otherwise use another name with --announce-host",
    )


def _address_taken(node: PlannedNode, container: Container, _said: str) -> BootstrapError:
    return Conflict(
        f"another container has the address {container.address} of {node.name}",
        code="address-taken",
        hint=f"`docker network inspect {container.network}` shows which one; "
        f"remove it with `docker network disconnect {container.network} CONTAINER`",
    )


def _no_server_to_start(_node: PlannedNode, container: Container, _said: str) -> BootstrapError:
    return no_server(container.image)


# In messages about ports, the first address is the one on the engine's host. Others may follow.
_PUBLISHED = re.compile(r"(?P<host>\d+(?:\.\d+){3}|\]):(?P<port>\d+)")
_NO_PROGRAM = re.compile(r"executable file .*not found|exec: .*no such file or directory", re.IGNORECASE)
_START_FAILURES: tuple[tuple[re.Pattern[str], Callable[[PlannedNode, Container, str], BootstrapError]], ...] = (
    # Maps engine messages, across versions and platforms, to errors. Case matters: "Address already in use" refers to
    # an IP address on the network, and "address already in use" to a port.
    (re.compile("assign requested address"), _bad_publish),
    (re.compile("already allocated|address already in use|orts are not available"), _port_taken),
    (re.compile("Address already in use"), _address_taken),
    (_NO_PROGRAM, _no_server_to_start),
)
