"""Pulls images, and runs short-lived containers to detect an image's server and the ``host-gateway`` address."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import anyio.from_thread
from docker import APIClient
from docker.errors import APIError, ImageNotFound, NotFound

from valkey_bootstrap.errors import BootstrapError, RuntimeUnavailable
from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.planning.server_versions import OLDEST, ask_for_settings
from valkey_bootstrap.planning.site import ASSUMED_SERVER, ServerInfo, modules_assumed, parse_version, server_of_tag
from valkey_bootstrap.planning.spec import DEFAULT_IMAGE, Pull
from valkey_bootstrap.runtimes.addresses import in_hosts_file
from valkey_bootstrap.runtimes.binaries import MODULES, MODULES_LOADER, read_version
from valkey_bootstrap.runtimes.binary_probes import (
    ACCEPTED,
    LISTENS_NOWHERE,
    WRITES_AT_START,
    WRITTEN_FILE,
    await_format,
)
from valkey_bootstrap.runtimes.engine.archives import unpack_one
from valkey_bootstrap.runtimes.engine.failures import (
    API_SECONDS,
    bad_name,
    engine_errors,
    lacks_program,
    no_image,
    no_server,
    not_pulled,
    pull_error,
    silent_pull,
)

SILENT_SECONDS = 60.0
"""Seconds without progress after which a pull fails. A healthy pull reports progress several times a second."""

_POLL_SECONDS = 0.1
_PROBE = "host-gateway.valkey-bootstrap"
_LIST_MODULES = f'for file in {" ".join(f"{each}/*.so" for each in MODULES)}; do [ ! -x "$file" ] || echo "$file"; done'
_FLAVORS: tuple[Literal["valkey"], Literal["redis"]] = ("valkey", "redis")


class Images:
    """The engine's images. All methods block."""

    def __init__(self, api: Callable[[], APIClient]) -> None:
        self._client = api

    @property
    def _api(self) -> APIClient:
        return self._client()

    def must_pull(self, image: str, pull: Pull) -> bool:
        """Return whether the image has to be pulled.

        Raises:
            RuntimeUnavailable: the image is missing, and `pull` is ``never``.
        """
        if pull == "always":
            return True
        missing = self._inspect(image) is None
        if missing and pull == "never":
            raise no_image(
                f"the image {image} is missing, and --pull never forbids downloading it",
                f"pull it first: `docker pull {image}`, or leave out --pull never",
            )
        return missing

    def _inspect(self, image: str) -> dict[str, Any] | None:
        with engine_errors(f"inspect the image {image}", mapped=partial(bad_name, image)):
            try:
                found: dict[str, Any] = self._api.inspect_image(image)  # type: ignore[no-untyped-call]
            except ImageNotFound:
                return None
            return found

    def pull(self, image: str, phase: PhaseReporter) -> None:
        """Pull an image, and report progress by layer. Must be called from an anyio worker thread."""
        layers: dict[str, tuple[int, int]] = {}
        for message in _messages(image, partial(self._api.pull, image, stream=True, decode=True)):
            # Docker 29 no longer sends "error".
            reason = (message.get("errorDetail") or {}).get("message") or message.get("error")
            if reason:
                raise not_pulled(image, reason)
            if _note_layer(message, layers):
                done = sum(1 for at, of in layers.values() if of and at >= of)
                megabytes = sum(at for at, _ in layers.values()) / 1e6
                phase.total = len(layers)
                anyio.from_thread.run_sync(phase.progress, done, f"{megabytes:.0f} MB")

    def server(self, image: str, build: str = "") -> tuple[ServerInfo, tuple[str, ...]]:
        """Return the server that an image contains, and any assumptions made about it.

        The image with the id `build` takes precedence if it exists locally. For an image that has not been pulled yet,
        the server is inferred from the tag.
        """
        found = self._inspect(build) if build else None
        found = found or self._inspect(image)
        if found is None:
            assumed = server_of_tag(image) or ServerInfo("valkey", ASSUMED_SERVER, image)
            assumption = f"the server of {image} is {assumed} (the image is not downloaded yet)"
            return assumed, (assumption, *modules_assumed(image))
        server = self._server_of(image, found)
        return replace(server, optional_settings=ask_for_settings(server, partial(self._starts_with, server))), ()

    def _server_of(self, image: str, inspected: Mapping[str, Any]) -> ServerInfo:
        environment = dict(text.split("=", 1) for text in inspected["Config"].get("Env") or () if "=" in text)
        server = None
        for flavor in _FLAVORS:
            # Official images set their version in an environment variable, as a number or a word like "unstable". If
            # there is no number, the server is run to print its version.
            version = parse_version(environment.get(f"{flavor.upper()}_VERSION", ""))
            if any(version):
                server = ServerInfo(flavor, version, image)
                break
        server = replace(server or self._ask(image, inspected["Id"]), build=inspected["Id"])
        if server.version < OLDEST:
            raise RuntimeUnavailable(
                f"the server of {image} is {server}, but {OLDEST[0]}.{OLDEST[1]} or newer is needed",
                code="server-too-old",
                hint=f"use --image {DEFAULT_IMAGE}",
            )
        return server

    def _ask(self, image: str, build: str) -> ServerInfo:
        said = ""
        for flavor in _FLAVORS:
            with (
                engine_errors(f"start the server of {image} to learn its version"),
                self._temporary_container(build, entrypoint=[f"{flavor}-server"], command=["--version"]) as container,
            ):
                try:
                    self._api.start(container)
                except APIError as error:
                    if lacks_program(error):
                        continue
                    raise
                said = self._output(container)
                found = read_version(said)
                if found is not None:
                    return ServerInfo(*found, image)
        raise no_server(image, said)

    def _starts_with(self, server: ServerInfo, settings: Mapping[str, str]) -> bool:
        with self._trial(server, {**LISTENS_NOWHERE, **settings}) as container:
            return ACCEPTED in self._output(container)

    def written_format(self, server: ServerInfo) -> int:
        """Return the RDB version of an image's server, or 0 if the image is missing or no snapshot is written."""
        if not server.build:
            return 0
        with self._trial(server, {**WRITES_AT_START, "dir": "/"}) as container:

            def read_beginning() -> bytes:
                with suppress(NotFound):
                    chunks, _ = self._api.get_archive(container, f"/{WRITTEN_FILE}")
                    return unpack_one(chunks)
                return b""

            return await_format(read_beginning, lambda: not self._api.inspect_container(container)["State"]["Running"])

    @contextmanager
    def _trial(self, server: ServerInfo, settings: Mapping[str, str]) -> Iterator[str]:
        """Run a server with these settings for the duration of the block, in a container without a network."""
        words = [word for key, value in settings.items() for word in (f"--{key}", value)]
        with (
            engine_errors(f"start the server of {server.path} to learn what it can do"),
            self._temporary_container(
                server.build, entrypoint=[server.program], command=words, network_disabled=True
            ) as container,
        ):
            self._api.start(container)
            yield container

    def modules(self, server: ServerInfo) -> tuple[str, ...]:
        """Return the paths of the modules that an image's entry point loads. There are none if the image is missing.

        Containers of a cluster do not use the entry point, so their configuration has to name these modules.
        """
        image = server.path
        found = self._inspect(image)
        loader = "docker-entrypoint.sh" if server.brings_modules else MODULES_LOADER
        if found is None or loader not in " ".join(found["Config"].get("Entrypoint") or ()):
            return ()
        with (
            engine_errors(f"list the modules of {image}"),
            self._temporary_container(image, entrypoint=["sh", "-c", _LIST_MODULES]) as container,
        ):
            self._api.start(container)
            return tuple(self._output(container).splitlines())

    def _output(self, container: str) -> str:
        """Wait for a container to exit, and return its output."""
        self._api.wait(container, timeout=API_SECONDS)
        return str(self._api.logs(container).decode(errors="replace").strip())

    @contextmanager
    def _temporary_container(self, image: str, **options: Any) -> Iterator[str]:
        """Create a container, and remove it at the end of the block."""
        container: str = self._api.create_container(image, **options)["Id"]
        try:
            yield container
        finally:
            self._api.remove_container(container, force=True, v=True)

    def host_gateway(self, server: ServerInfo) -> str:
        """Return the address that the engine substitutes for ``host-gateway``, at which containers reach the host.

        It is read from the ``/etc/hosts`` of a temporary container.
        """
        host_config = self._api.create_host_config(extra_hosts={_PROBE: "host-gateway"})
        with (
            engine_errors("report the address of `host-gateway`"),
            # The engine writes the file when it starts the container. It stays readable after the container exits.
            self._temporary_container(
                server.path, entrypoint=[server.program], command=["--version"], host_config=host_config
            ) as container,
        ):
            self._api.start(container)
            chunks, _ = self._api.get_archive(container, "/etc/hosts")
            address = in_hosts_file(unpack_one(chunks).decode(errors="replace"), _PROBE)
        if address is None:
            raise RuntimeUnavailable(
                "containers cannot reach this machine by name: this Docker does not support `host-gateway`",
                code="no-host-gateway",
                hint="use Docker 20.10 or newer, or leave out --announce-host",
            )
        return address


def _messages(image: str, lines: Callable[[], Iterator[dict[str, Any]]]) -> Iterator[dict[str, Any]]:
    """Yield the engine's pull messages until the pull finishes or stalls, or the task is cancelled.

    The SDK waits for the next message without a timeout, and a blocked thread cannot be interrupted. A separate thread
    therefore reads the stream, and keeps running if the pull is abandoned. The engine stops the pull when this process
    exits.
    """
    received: queue.SimpleQueue[dict[str, Any] | BootstrapError | None] = queue.SimpleQueue()

    def read() -> None:
        last: dict[str, dict[str, Any]] = {}
        try:
            with engine_errors(f"pull {image}", mapped=partial(pull_error, image)):
                for line in lines():
                    # Docker 29 repeats a layer's status ten times a second, even while no data arrives.
                    layer = line.get("id", "")
                    if last.get(layer) != line:
                        last[layer] = line
                        received.put(line)
        except BootstrapError as error:
            received.put(error)
        finally:
            received.put(None)

    threading.Thread(target=read, name=f"pull of {image}", daemon=True).start()
    silent_since = time.monotonic()
    while True:
        anyio.from_thread.check_cancelled()
        try:
            found = received.get(timeout=_POLL_SECONDS)
        except queue.Empty:
            if time.monotonic() - silent_since > SILENT_SECONDS:
                raise silent_pull(image, SILENT_SECONDS) from None
            continue
        silent_since = time.monotonic()
        if found is None:
            return
        if isinstance(found, BootstrapError):
            raise found
        yield found


def _note_layer(message: Mapping[str, Any], layers: dict[str, tuple[int, int]]) -> bool:
    """Update a layer's downloaded and total size. Return False if the message is not about layer progress."""
    detail = message.get("progressDetail") or {}
    layer = str(message.get("id", ""))
    status = message.get("status")
    if status in ("Pull complete", "Already exists"):
        size = max(1, layers.get(layer, (0, 1))[1])
        layers[layer] = (size, size)
    elif status == "Pulling fs layer":
        layers.setdefault(layer, (0, 0))
    elif status == "Downloading" and detail.get("total"):
        # A layer must be unpacked after its download. Until then it counts as one byte short of complete.
        layers[layer] = (min(int(detail["current"]), int(detail["total"]) - 1), int(detail["total"]))
    else:
        return False
    return True
