"""Which clients keep a cluster from being reused."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from valkey_bootstrap.operations.reuse.connected_clients import describe_remaining_clients
from valkey_bootstrap.reconcile.connections.base import ServerError

pytestmark = pytest.mark.usefixtures("simulated_time")


def client(cmd, flags="N", name=""):
    """Return a line of `CLIENT LIST`, without most of its counters."""
    return f"id=6 addr=127.0.0.1:44768 laddr=127.0.0.1:6379 fd=14 name={name} idle=1 flags={flags} db=0 cmd={cmd}\n"


OWN = client("client|list")


async def describe(*replies):
    """Describe a node that sends these replies in turn, and then repeats the last one."""
    remaining = list(replies)
    run = AsyncMock(side_effect=lambda *_: [remaining.pop(0) if len(remaining) > 1 else remaining[0]])
    return await describe_remaining_clients(SimpleNamespace(names=["shop0"], run=run))


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        (client("blpop", "b"), True),
        (client("ssubscribe", "Pt", "worker"), True),
        (client("rpop"), True),
        (client("NULL"), True),
        (client("replconf", "S"), False),
        (client("ping", "M"), False),
        (client("restore-asking"), False),
        (client("monitor", "O"), False),
        (client("subscribe", "P", "sentinel-1f0c1f0c-pubsub"), False),
        (client("publish", "N", "sentinel-1f0c1f0c-cmd"), False),
    ],
)
async def test_only_the_clients_of_applications_count(line, counts):
    assert bool(await describe(line + OWN)) == counts


async def test_the_last_commands_and_names_help_to_find_the_client():
    lines = client("rpop") + client("NULL") + client("cluster|slots") + client("rpop", name="mailer") + OWN
    assert await describe(lines) == (
        "a client was still connected (last command: CLUSTER SLOTS, RPOP; name: mailer),"
        " such as a worker, a GUI or an open `cli`"
    )


async def test_a_test_process_that_is_exiting_does_not_count():
    assert await describe(client("get") + OWN, client("get") + OWN, OWN) == ""


async def test_a_user_without_the_permission_sees_no_client():
    assert await describe(ServerError("NOPERM")) == ""
