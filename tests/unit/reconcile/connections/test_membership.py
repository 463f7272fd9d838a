"""Whether a server with an unknown node ID belongs to an external cluster."""

import pytest

from valkey_bootstrap import Address
from valkey_bootstrap.reconcile.connections.base import NotAMember
from valkey_bootstrap.reconcile.connections.membership import Membership

KNOWN_ID = "a" * 40
NEW_ID = "b" * 40


def is_member(flags_of_known_node):
    nodes = (
        f"{NEW_ID} 127.0.0.1:7001@17001 myself,master - 0 0 2 connected\n"
        f"{KNOWN_ID} 127.0.0.1:7000@17000 {flags_of_known_node} - 0 0 1 connected 0-16383\n"
    )
    try:
        Membership(frozenset([KNOWN_ID]), trusted=frozenset()).require_member(Address("127.0.0.1", 7001), NEW_ID, nodes)
    except NotAMember:
        return False
    return True


def test_a_server_that_works_with_a_known_node_has_joined_the_cluster():
    assert is_member("master")


@pytest.mark.parametrize("fault", ["fail?", "fail", "noaddr"])
def test_a_server_that_only_remembers_a_known_node_is_no_member(fault):
    assert not is_member(f"master,{fault}")
