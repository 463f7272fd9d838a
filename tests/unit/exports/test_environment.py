"""The environment of the command that `run` starts."""

import pytest

from valkey_bootstrap.exports.environment import child_environment

CLUSTER = {
    "VALKEY_URL": "redis://127.0.0.1:7",
    "VALKEY_HOST": "127.0.0.1",
    "VALKEY_PORT": "7",
    "VALKEY_CLUSTER_NODES": "127.0.0.1:7",
    "VALKEY_SENTINELS": "",
    "VALKEY_PASSWORD_FILE": "",
}
REDIS_NAMES = ("REDIS_URL", "REDIS_HOST", "REDIS_PORT")
INHERITED = dict.fromkeys((*CLUSTER, *REDIS_NAMES, "VALKEY_BOOTSTRAP_NAME", "EDITOR"), "development")


def test_nothing_describes_another_cluster():
    environment = child_environment(INHERITED, CLUSTER, {})
    assert [name for name, value in environment.items() if value == "development"] == ["EDITOR"]
    assert "VALKEY_PASSWORD_FILE" not in environment


def test_an_env_file_cannot_fill_in_the_addresses_of_another_cluster():
    environment = child_environment({}, CLUSTER, {})
    assert environment["VALKEY_SENTINELS"] == environment["VALKEY_BOOTSTRAP_NAME"] == ""


@pytest.mark.parametrize(
    ("urls", "expected"),
    [
        ({}, ["redis://127.0.0.1:7", "127.0.0.1", "7"]),
        ({"REDIS_URL": "with credentials"}, ["with credentials", "127.0.0.1", "7"]),
        ({"CACHE_URL": "with credentials"}, ["development"] * 3),
    ],
)
def test_the_redis_variables_follow_unless_the_application_reads_another(urls, expected):
    environment = child_environment(INHERITED, CLUSTER, urls)
    assert [environment[name] for name in REDIS_NAMES] == expected
    assert urls.items() <= environment.items()
