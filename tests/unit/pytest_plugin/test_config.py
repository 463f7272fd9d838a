"""Which of the configured fields all clusters of the pytest plugin inherit."""

import os
from types import SimpleNamespace

import pytest

from valkey_bootstrap import UsageError
from valkey_bootstrap.pytest_plugin.config import ProjectConfig


@pytest.fixture
def inherit(tmp_path):
    def inherit(table, fields, options):
        (tmp_path / "pyproject.toml").write_text(f"[tool.valkey-bootstrap]\n{table}\n")
        config = SimpleNamespace(
            getoption={}.get, getini={}.get, rootpath=tmp_path, invocation_params=SimpleNamespace(dir=tmp_path)
        )
        warnings = []
        return ProjectConfig(config, options, warnings.append, [].append).inherited_fields(fields), warnings

    return inherit


@pytest.mark.parametrize(
    ("table", "fields", "options", "expected"),
    [
        ('image = "i"', {"nodes": 3, "memory": "1g"}, {}, {"image": "i"}),
        ('server = "s"\nruntime = "process"', {}, {}, {"server": "s", "runtime": "process"}),
        ('server = "s"', {"bind": "0.0.0.0", "announce_host": "h"}, {}, {"server": "s"}),
        ('server = "s"', {"runtime": "process"}, {}, {}),
        ('server = "s"', {"image": "i"}, {}, {}),
        ('server = "s"', {"memory": "1g"}, {}, {}),
        ('runtime = "process"', {"ephemeral": True}, {}, {}),
        ('image = "i"', {"bind": "0.0.0.0"}, {}, {}),
        ('runtime = "docker"', {}, {"server": "s"}, {}),
        ('server = "s"', {}, {"image": "i"}, {}),
        ('server = "s"', {}, {"runtime": "process"}, {"server": "s"}),
        ('runtime = "docker"', {}, {"runtime": "process"}, {}),
        *(
            (f'server = "s"\n{other}', {}, {}, {"server": "s"})
            for other in ("nodes = 0", "typo = 1", "from = 1", "url_env = 1", "insecure = true", 'state_root = "/"')
        ),
    ],
)
def test_inherited_fields(inherit, table, fields, options, expected):
    assert inherit(table, fields, options) == (expected, [])


@pytest.mark.parametrize("table", ['runtime = "podman"', 'image = "i"\nserver = "s"', "image = ", "server = 7"])
def test_an_unusable_choice_is_an_error(inherit, table):
    with pytest.raises(UsageError, match=r"pyproject\.toml"):
        inherit(table, {}, {})


def test_a_field_of_another_runtime_than_the_flag_is_a_warning(inherit):
    fields, [warning] = inherit('image = "i"', {}, {"runtime": "process"})
    assert fields == {}
    assert "pyproject.toml" in warning


@pytest.mark.root
def test_a_file_of_another_user_in_the_rootdir_applies(inherit, tmp_path):
    (tmp_path / "pyproject.toml").touch()
    os.chown(tmp_path / "pyproject.toml", 12345, -1)
    assert inherit('image = "i"', {}, {}) == ({"image": "i"}, [])
