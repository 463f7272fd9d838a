"""Which of the configured fields all clusters of the pytest plugin inherit."""

from types import SimpleNamespace

import pytest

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


@pytest.mark.parametrize(
    ("table", "options"),
    [
        ('runtime = "podman"', {}),
        ('image = "i"\nserver = "s"', {}),
        ("image = ", {}),
        ("server = 7", {}),
        ('image = "i"', {"runtime": "process"}),
    ],
)
def test_an_unusable_choice_is_only_a_warning(inherit, table, options):
    fields, [warning] = inherit(table, {}, options)
    assert fields == {}
    assert "pyproject.toml" in warning
