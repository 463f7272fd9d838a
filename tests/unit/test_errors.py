"""What all errors have in common."""

from __future__ import annotations

import pickle

import pytest

from valkey_bootstrap import errors

EXAMPLES = (
    errors.SpecError([errors.Problem("nodes", "1 is too few", "use 3")]),
    errors.PortTaken("port 6379 is in use", ports={6379: "redis-server"}, hint="free it"),
    *(
        kind("it failed", code="a-code", hint="try again", nodes={"shop0": "its log"})
        for kind in vars(errors).values()
        if isinstance(kind, type)
        and issubclass(kind, errors.BootstrapError)
        and kind not in (errors.SpecError, errors.PortTaken)
    ),
)


@pytest.mark.parametrize("error", EXAMPLES, ids=lambda error: type(error).__name__)
def test_errors_reach_another_process(error: errors.BootstrapError) -> None:
    unpickled = pickle.loads(pickle.dumps(error))
    assert (type(unpickled), str(unpickled), vars(unpickled)) == (type(error), str(error), vars(error))
