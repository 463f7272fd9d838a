"""A new cluster cannot rename a command that servers record in place of another."""

import pytest

from valkey_bootstrap import SpecError, blocking

# Valkey 9.2 and Redis 8.12 propagate these in place of other commands.
RECORDED = """
    SREM LPOP RPOP LMOVE LMOVEM RPOPLPUSH ZPOPMIN ZPOPMAX ZMOVE PERSIST HSET HDEL HPERSIST HPEXPIREAT XACK XDEL
    SADDEX SPERSIST SPEXPIREAT
""".split()  # noqa: SIM905 - easier to read


@pytest.mark.parametrize("name", RECORDED)
def test_a_recorded_command_is_refused(name):
    with pytest.raises(SpecError, match=f"cannot be applied to {name}, since servers may record other writes"):
        blocking.plan(settings={"rename-command": f"{name.lower()} other"})


def test_other_commands_can_be_renamed():
    names = ("KEYS", "DEBUG", "EVAL", "SAVE", "SHUTDOWN", "MONITOR", "HGETALL", "SMEMBERS", "SWAPDB", "SORT", "RENAME")
    assert blocking.plan(settings={"rename-command": " ".join(f'{name} ""' for name in names)}).nodes


def test_only_a_new_cluster_is_refused_with_the_line(command, tmp_path):
    config = tmp_path / "valkey.conf"
    config.write_text('rename-command KEYS ""\nrename-command SREM ""\n')
    create = ("create", "--nodes", 1, "--config", config)
    for flags in ((), ("--dry-run",)):
        assert f"`{config}`, line 2: rename-command cannot be applied to SREM" in command.fails(2, *create, *flags)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("valkey_bootstrap.planning.build_common.recorded_command_problems", lambda _: ())
        command.ok(*create)
    for line in (("stop",), ("start",), ("stop",), create):
        command.ok(*line)
