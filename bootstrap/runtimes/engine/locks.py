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
from valkey_bootstrap.runtimes import owners
from valkey_bootstrap.runtimes.engine.connection import is_remote_engine
from valkey_bootstrap.runtimes.engine.inventory import find_volume
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors

LOCK_ID_LABEL = "valkey-bootstrap.claim"
OWNER_LABEL = "valkey-bootstrap.owner"

_held_tokens: set[str] = set()


def acquire(api: APIClient, name: str) -> str:
    """Acquire the lock, and return the token to pass to `release`.

    Raises:
        Conflict: another command holds the lock.
    """
    token = secrets.token_hex(8)
    owner = json.dumps(owners.owner_info())
    with engine_errors(f"lock the cluster {name}"):
        for _ in range(2):
            labels = {LOCK_ID_LABEL: token, OWNER_LABEL: owner}
            created = api.create_volume(lock_volume_name(name), labels=labels)
            # The reply has no labels if the volume predates the last engine restart.
            volume = created if _token_of(created) == token else find_volume(api, lock_volume_name(name))
            if volume is None:
                continue  # released just now
            if _token_of(volume) == token:
                _held_tokens.add(token)
                return token
            if not _is_abandoned(name, volume):
                break
            _remove_abandoned(api, name, _token_of(volume))
    raise busy_error(name)


def busy_error(name: str) -> Conflict:
    return Conflict(
        f'another command is working on the cluster "{name}"',
        code="busy",
        hint="run the same command again when the other one finishes; "
        f"if no other command is running, remove the lock: `docker volume rm {lock_volume_name(name)}`",
    )


def _remove_abandoned(api: APIClient, name: str, token: str) -> None:
    """Remove an abandoned lock, unless another command is doing so concurrently.

    That command may already hold a new lock, which must not be removed. Rechecking the token and removing the lock are
    therefore guarded by a second lock, named after the old token.
    """
    with suppress(Conflict):
        guard_token = acquire(api, f"{name}.{token}")
        release(api, name, token)
        release(api, f"{name}.{token}", guard_token)


def release(api: APIClient, name: str, token: str) -> None:
    """Release the lock, unless another command has acquired it in the meantime."""
    _held_tokens.discard(token)
    # If the engine is unreachable, the volume remains, but the lock is treated as abandoned: by this process because
    # the token is no longer in `_held_tokens`, and by others once this process exits.
    with suppress(BootstrapError), engine_errors(f"unlock the cluster {name}"), suppress(NotFound):
        volume = find_volume(api, lock_volume_name(name))
        if volume is not None and _token_of(volume) == token:
            api.remove_volume(lock_volume_name(name))


def lock_volume_name(name: str) -> str:
    """Return the name of the lock volume. It cannot collide with the name of a node's volume."""
    return f"valkey-bootstrap.claim.{name}"


def _token_of(volume: dict[str, Any]) -> str:
    return str((volume.get("Labels") or {}).get(LOCK_ID_LABEL, ""))


def _is_abandoned(name: str, volume: dict[str, Any]) -> bool:
    """Return whether a lock is abandoned.

    There are three cases: its owner has exited, its owner is on another machine and the lock is older than
    `owners.STALE_SECONDS`, or this process released it while the engine was unreachable.
    """
    token = _token_of(volume)
    try:
        owner = json.loads((volume.get("Labels") or {}).get(OWNER_LABEL, "null"))
        is_ours = {**owners.owner_info(), "started": None} == {**owner, "started": None}
        return (
            (is_ours and token not in _held_tokens)
            or owners.is_orphan(name, owner, is_remote=is_remote_engine)
            or owners.is_stale(owner, volume["CreatedAt"])
        )
    except (TypeError, ValueError, KeyError, AttributeError):
        # This version cannot read these labels, so the lock stays valid until the user removes the volume.
        return False
