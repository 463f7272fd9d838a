import pytest

from valkey_bootstrap.blocking import Cluster


@pytest.fixture(autouse=True)
def seed_data(valkey_run_cluster: Cluster) -> None:
    """Restore the data in seed.txt before each test."""
    if not valkey_run_cluster.created_by_run:
        pytest.exit(f'refusing to empty "{valkey_run_cluster.name}": `run` did not create it')
    valkey_run_cluster.reset()
