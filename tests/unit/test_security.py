"""When running servers load new certificates, and that no output shows a secret."""

from __future__ import annotations

import pytest

from valkey_bootstrap.operations.security.certificates import make_authority, make_certificate
from valkey_bootstrap.operations.security.protection import (
    Certificates,
    Login,
    certificate_files,
    certify,
    credentials_of,
    protect,
    server_files,
)
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.runtimes.base import Secrets

SECRET = "needle"


def planned(user: str | None = "app") -> Plan:
    spec = ClusterSpec(nodes=3, replicas=0, runtime="process", user=user, tls=True)
    return build_plan(spec, Site.assumed(spec))


def given() -> Certificates:
    authority = make_authority("given")
    certificate, key = make_certificate(authority, "any", ["127.0.0.1"])
    return Certificates(authority[0].decode(), certificate.decode(), key.decode())


async def again(plan: Plan, stored: Secrets, certificates: Certificates | None = None) -> set[str]:
    """Run the same command again, and return the nodes that load other certificates."""
    found = await certify(protect(plan.spec, Login(), certificates, stored, exists=True), plan.nodes)
    names = {node.name for node in plan.nodes}
    return {name for name in names if certificate_files(name, found) != certificate_files(name, stored)}


async def test_running_servers_load_only_certificates_that_are_new() -> None:
    plan = planned()
    made = await certify(protect(plan.spec, Login(SECRET), None, Secrets(), exists=False), plan.nodes)
    assert await again(plan, made) == set()
    first = plan.nodes[0].name
    authority = made.files["ca.crt"], made.files["ca.key"]
    certificate, key = make_certificate(authority, first, ["127.0.0.1"], days=20)
    made = Secrets(files={**made.files, f"{first}.crt": certificate, f"{first}.key": key})
    assert await again(plan, made) == {first}
    assert await again(plan, made, given()) == {node.name for node in plan.nodes}


async def test_running_servers_load_other_authorities_to_trust() -> None:
    plan, first = planned(), given()
    made = protect(plan.spec, Login(SECRET), first, Secrets(), exists=False)
    more = Certificates(first.ca + given().ca, first.certificate, first.key)
    assert await again(plan, made, first) == set()
    assert await again(plan, made, more) == {node.name for node in plan.nodes}


@pytest.mark.parametrize("user", ["default", "app"])
async def test_no_text_shows_a_secret(user: str) -> None:
    plan = planned(user)
    made = await certify(protect(plan.spec, Login(SECRET), None, Secrets(), exists=False), plan.nodes)
    assert SECRET.encode() in server_files(plan.nodes[0], user, made)["valkey.conf"]
    assert credentials_of(made).password == SECRET
    for value in (made, credentials_of(made), Login(SECRET, acl=SECRET), Credentials(SECRET)):
        assert SECRET not in repr(value)
        assert "PRIVATE KEY" not in repr(value)
