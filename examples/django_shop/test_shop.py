import pytest
from django.test import Client
from shop import stock

from valkey_bootstrap.blocking import Cluster


@pytest.mark.parametrize("attempt", [1, 2])
def test_every_test_begins_with_the_seed_data(client: Client, attempt: int) -> None:
    assert client.get("/tea").json() == {"left": 10}, f"attempt {attempt}"
    assert client.post("/tea/buy").json() == {"left": 9}


def port_in_use(key: str) -> int:
    """Return the port at which the application's own client looks for a key."""
    node = stock.client().get_node_from_key(key)
    assert node is not None
    return int(node.port)


def test_customers_can_buy_after_a_primary_has_died(client: Client, valkey_run_cluster: Cluster) -> None:
    assert client.get("/tea").json() == {"left": 10}
    before = port_in_use("stock:tea")

    with valkey_run_cluster.killed(key="stock:tea", promote=True) as fault:
        assert client.post("/tea/buy").json() == {"left": 9}

        # The client has gone from the dead primary to the replica that took over.
        ((dead, successor),) = fault.successors.items()
        assert before == valkey_run_cluster.node(dead).addresses.host.port
        assert port_in_use("stock:tea") == valkey_run_cluster.node(successor).addresses.host.port

    assert client.get("/tea").json() == {"left": 9}
