"""Locks a cluster's name for all users of an engine, by creating a volume.

To acquire the lock, a command creates the volume with a random token in its labels. If the volume already exists, the
engine returns it with its original labels, so the command whose token is on the volume holds the lock. (Container names
are also unique, but a container needs an image. Network names are not unique.)

A killed command does not release its lock. The labels therefore also identify the owning process, and the next command
removes a lock whose owner has exited.
"""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from typing import Any

from docker import APIClient
from docker.errors import NotFound

from valkey_bootstrap.errors import BootstrapError, Conflict
from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.engine.failures import engine_errors

MARK = "valkey-bootstrap.claim"
OWNER = "valkey-bootstrap.owner"

_held: set[str] = set()


def take(api: APIClient, name: str) -> str:
    """Acquire the lock, and return the token to pass to `release`.

    Raises:
        Conflict: another command holds the lock.
    """
    mark = secrets.token_hex(8)
    owner = json.dumps(daemons.owner())
    with engine_errors(f"lock the cluster {name}"):
        for _ in range(2):
            api.create_volume(volume_of(name), labels={MARK: mark, OWNER: owner})
            # Inspect the volume, because the reply above has no labels if the volume predates the last engine restart.
            found = _inspect(api, name)
            if found is None:
                continue  # released just now
            if _mark_of(found) == mark:
                _held.add(mark)
                return mark
            if not _is_abandoned(found):
                break
            _remove_abandoned(api, name, _mark_of(found))
    raise Conflict(
        f'another command is working on the cluster "{name}"',
        code="busy",
        hint="run the same command again when the other one has ended; "
        f"if no other command is running, remove the lock: `docker volume rm {volume_of(name)}`",
    )


def _remove_abandoned(api: APIClient, name: str, mark: str) -> None:
    """Remove an abandoned lock, unless another command is doing so concurrently.

    That command may already hold a new lock, which must not be removed. Rechecking the token and removing the lock are
    therefore guarded by a second lock, named after the old token.
    """
    with suppress(Conflict):
        own = take(api, f"{name}.{mark}")
        let_go(api, name, mark)
        let_go(api, f"{name}.{mark}", own)


def let_go(api: APIClient, name: str, mark: str) -> None:
    """Release the lock, unless another command has acquired it in the meantime."""
    _held.discard(mark)
    # If the engine is unreachable, the volume remains, but the lock is treated as abandoned: by this process because
    # the token is no longer in `_held_tokens`, and by others once this process exits.
    with suppress(BootstrapError), engine_errors(f"unlock the cluster {name}"), suppress(NotFound):
        found = _inspect(api, name)
        if found is not None and _mark_of(found) == mark:
            api.remove_volume(volume_of(name))


def volume_of(name: str) -> str:
    """Return the name of the lock volume. It cannot collide with the name of a node's volume."""
    return f"valkey-bootstrap.claim.{name}"


def _inspect(api: APIClient, name: str) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] = api.inspect_volume(volume_of(name))
    except NotFound:
        return None
    return found


def _mark_of(volume: dict[str, Any]) -> str:
    return str((volume.get("Labels") or {}).get(MARK, ""))


def _is_abandoned(volume: dict[str, Any]) -> bool:
    """Return whether a lock is abandoned.

    There are three cases: its owner has exited, its owner is on another machine and the lock is older than
    `daemons.STALE_SECONDS`, or this process released it while the engine was unreachable.
    """
    mark = _mark_of(volume)
    try:
        owner = json.loads((volume.get("Labels") or {}).get(OWNER, "null"))
        mine = {**daemons.owner(), "started": None} == {**owner, "started": None}
        return (mine and mark not in _held) or daemons.owner_gone(owner) or daemons.outdated(owner, volume["CreatedAt"])
    except (TypeError, ValueError, KeyError, AttributeError):
        # This version cannot read these labels, so the lock stays valid until the user removes the volume.
        return False
