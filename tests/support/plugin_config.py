"""A stand-in for pytest's `Config`, with which tests run the plugin's `Pool` on servers in memory."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest


def make_config(rootdir: Path, warned: list[str]) -> pytest.Config:
    """Return the configuration of a session. The warnings for its summary are appended to `warned`."""

    def record(kwargs: dict[str, Any]) -> None:
        warned.append(str(kwargs["warning_message"].message))

    config = SimpleNamespace(
        getini={"valkey_timeout": "60"}.__getitem__,
        hook=SimpleNamespace(pytest_warning_recorded=SimpleNamespace(call_historic=record)),
        invocation_params=SimpleNamespace(dir=rootdir),
        pluginmanager=SimpleNamespace(get_plugin=lambda _: None),
        rootpath=rootdir,
        stash={},
    )
    return cast(pytest.Config, config)
