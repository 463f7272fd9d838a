"""Runs each node in a container. Only this package talks to Docker.

`runtime` is the entry point: it implements the interface in `runtimes.base`, and calls the other modules. `deferred` is
a lazy proxy for it, used until the Docker SDK is needed.

- `inventory` queries the engine for clusters, their containers, and the facts for a new plan. `listings` interprets its
  lists without the SDK. `logs` reads logs.
- `preparation` creates a cluster's network and stores its record. `containers` starts and controls nodes. `removal`
  removes all of these.
- `images` pulls images, and detects which server they contain.
- `facts` determines where the engine runs, and which ports and subnets are in use there.
- `connection` locates the engine, using `DOCKER_HOST` or the Docker context. `client` connects to it, with the
  transport adapters in `transport` and `ssh`.
- `sdk_errors` translates Docker SDK errors into this project's errors.
- `labels` stores records in labels, `locks` locks cluster names, and `archives` packs files for containers.
- `netns` and `sidecar` probe ports from inside the containers' networks.
"""

from __future__ import annotations

from importlib.util import find_spec

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import RuntimeUnavailable

if find_spec("docker") is None:
    # The image that runs a whole cluster (docs/reference/image.md) omits the `docker` package: it uses no engine.
    raise RuntimeUnavailable(
        "containers need the Python package `docker`, which is not installed",
        code="no-engine",
        hint=platforms.or_local_processes("install it"),
    )
