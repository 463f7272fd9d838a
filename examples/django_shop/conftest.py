import pytest

from valkey_bootstrap.blocking import Cluster


@pytest.fixture(autouse=True)
def seed_data(valkey_run_cluster: Cluster) -> None:
    """Restore the data in seed.txt before each test."""
    valkey_run_cluster.reset()
