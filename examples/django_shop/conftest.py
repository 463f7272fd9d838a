import pytest

from valkey_bootstrap.blocking import Cluster


@pytest.fixture(autouse=True)
def seed_data(valkey_run_cluster: Cluster) -> None:
    """Let every test begin with the data of seed.txt, whatever the test before it has done."""
    valkey_run_cluster.reset()
