"""Secrets in settings and module arguments: plans and records get marks, and only servers get the values."""

import pytest

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.secret_values import SecretValues
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec

KEY = "tls-key-file-pass"


@pytest.mark.parametrize(
    ("key", "value", "recorded"),
    [
        (KEY, "a needle", "<secret-1>"),
        (KEY, "", ""),
        ("ldap.servers", "ldap://app:needle@host", "ldap://<secret-1>@host"),
        ("hz", "20", "20"),
    ],
)
def test_a_secret_in_a_setting_is_replaced_and_restored(key, value, recorded):
    secrets = SecretValues()
    spec = secrets.conceal_spec(ClusterSpec(settings={key: value}))
    assert spec.settings == {key: recorded}
    assert secrets.conceal_spec(spec) == spec
    assert SecretValues.from_files(secrets.files).reveal_settings(spec.settings) == {key: value}
    assert "needle" not in repr(secrets)


@pytest.mark.parametrize(
    "arguments", ["PASSWORD needle", "password=needle", "--token needle==", "url=ldap://app:needle@host"]
)
def test_a_secret_argument_of_a_module_reaches_only_the_server(arguments):
    module = f"/auth.so {arguments} threads=2"
    secrets = SecretValues()
    plan = build_plan(secrets.conceal_spec(ClusterSpec(nodes=1, modules=(module,))), Site.assumed())
    assert "needle" not in repr(plan)
    assert "threads=2" in repr(plan)
    assert secrets.reveal_node(plan.nodes[0]).modules == (tuple(module.split()),)


def test_a_module_without_secrets_keeps_its_spelling():
    secrets = SecretValues()
    spec = ClusterSpec(modules=('/auth.so "two words"',))
    assert secrets.conceal_spec(spec) == spec
    assert secrets.files == {}


def test_a_value_keeps_its_mark_after_a_change():
    secrets = SecretValues()
    marks = [secrets.conceal_settings({KEY: value})[KEY] for value in ("old", "old", "new", "old")]
    assert marks == ["<secret-1>", "<secret-1>", "<secret-2>", "<secret-1>"]


def test_values_in_the_record_of_an_older_version_stay_comparable():
    recorded = {"settings": {KEY: "old"}, "modules": ("/auth.so token=old",)}
    same = ClusterSpec(**recorded)
    assert SecretValues().conceal_spec(same, recorded) == same
    assert SecretValues().conceal_spec(ClusterSpec(settings={KEY: "new"}), recorded).settings == {KEY: "<secret-1>"}


def test_a_mark_without_a_stored_value_is_an_error():
    with pytest.raises(UsageError) as refused:
        SecretValues(["first"]).reveal("<secret-2>")
    assert refused.value.code == "password-missing"
