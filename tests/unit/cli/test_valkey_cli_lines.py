"""For a `valkey-cli --cluster` command line, the equivalent command of this tool is suggested."""

from __future__ import annotations

import shlex

import pytest

from valkey_bootstrap.cli.app import COMMANDS, flags_with_values
from valkey_bootstrap.cli.valkey_cli_syntax import valkey_cli_syntax_error

HERE = {
    "create A:1 B:2 C:3": "form A:1 B:2 C:3",
    "--cluster create A:1 B:2 C:3 --cluster-replicas 1 --cluster-yes": "form A:1 B:2 C:3 --replicas 1",
    "check A:1": "doctor A:1",
    "--cluster check A:1 -a secret": "doctor A:1",
    "fix A:1 --cluster-search-multiple-owners": "doctor A:1",
    "fix": "doctor",
    "import A:1 --cluster-from B:1 --cluster-copy --cluster-replace": "load -c A:1 B:1 --replace",
    "restore folder": "load folder",
    "backup A:1 folder": "save -c A:1 folder",
    "backup A:1": "save -c A:1 DIR",
    "info A:1": "status A:1",
    "del-node A:1 1f0c": "remove-node -c A:1 1f0c",
    "set-timeout A:1 5000": "call -c A:1 CONFIG SET cluster-node-timeout 5000",
    "reshard A:1 --cluster-from 1f0c --cluster-to 2e0d --cluster-slots 100 --cluster-yes":
        "reshard -c A:1 --from 1f0c --to 2e0d --count 100",
    "rebalance --cluster-pipeline 10 A:1 --cluster-weight 1f0c=1 2e0d=2 --cluster-use-empty-masters":
        "rebalance -c A:1 --weight 1f0c=1 --weight 2e0d=2",
    "--cluster add-node A:4 A:1": "add-node -c A:1 A:4 --primary",
    "--cluster add-node A:4 A:1 --cluster-slave": "add-node -c A:1 A:4",
    "add-node A:4 A:1 --cluster-replica --cluster-primaries-id 1f0c": "add-node -c A:1 A:4 --replica-of 1f0c",
    "--cluster call A:1 DBSIZE --cluster-only-masters": "call -c A:1 --primaries DBSIZE",
    # Without addresses, for a cluster that this tool created.
    "add-node --cluster-slave --cluster-master-id 1f0c": "add-node --replica-of 1f0c",
    "add-node -c shop --cluster-slave --dry-run": "add-node -c shop --dry-run",
    "add-node shop --cluster-primary-id=1f0c": "add-node -c shop --replica-of 1f0c",
    "reshard --cluster-from all --cluster-to 2e0d --cluster-slots 9": "reshard --to 2e0d --count 9",
    "reshard shop --cluster-from 1f0c,3d --cluster-to 2e0d": "reshard -c shop --from 1f0c --from 3d --to 2e0d",
    "rebalance --name=shop --cluster-simulate": "rebalance --name shop --dry-run",
    "del-node 1f0c": "remove-node 1f0c",
    "set-timeout 5000": "call CONFIG SET cluster-node-timeout 5000",
    # Options in other places.
    "add-node --cluster-master-id 1f0c --user app A:4 A:1": "add-node -c A:1 A:4 --replica-of 1f0c --user app",
    "add-node A:4 --cluster-slave": "add-node -c HOST:PORT A:4",
    "import --cluster-from B:1 --cluster-from-user app A:1": "load -c A:1 B:1 --from-user app",
    "--cluster call A:1 ZCOUNT a=b -inf -1 --tls --cacert ca": "call -c A:1 --tls --tls-ca ca ZCOUNT a=b -inf -1",
}  # fmt: skip


@pytest.mark.parametrize(("typed", "right"), HERE.items())
def test_the_line_that_does_the_same(typed: str, right: str) -> None:
    error = valkey_cli_syntax_error(shlex.split(typed), COMMANDS, flags_with_values)
    assert error is not None
    assert error.hint == f"use `valkey-bootstrap {right}`"


@pytest.mark.parametrize(
    "typed",
    [
        "--cluster backup --nodes 3",
        "create shop",
        "call -c A:1 GET x",
        "rebalance A:1",
        "run create A:1",
        "",
        "call ECHO --cluster-x",
    ],
)
def test_lines_for_this_program(typed: str) -> None:
    assert valkey_cli_syntax_error(shlex.split(typed), COMMANDS, flags_with_values) is None


@pytest.mark.parametrize(
    "line", ["create shop --image valkey/valkey:9.1", "create --image redis:8", "create --image=redis:8"]
)
def test_an_image_is_not_an_address(line):
    assert valkey_cli_syntax_error(line.split(), COMMANDS, flags_with_values) is None


@pytest.mark.parametrize("flags", ["--password hunter2", "--password=hunter2", "--askpass -a hunter2"])
def test_a_password_is_not_repeated(flags):
    error = valkey_cli_syntax_error(["check", "A:1", *flags.split()], COMMANDS, flags_with_values)
    assert "doctor A:1 --" in error.hint
    assert "hunter2" not in error.hint
