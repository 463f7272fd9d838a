"""What counts as left after an engine with a full disk has reported an error for a removal."""

from unittest.mock import create_autospec

import pytest
from docker import APIClient
from docker.errors import APIError

from valkey_bootstrap.runtimes.engine.removal import OwnedResource, remove_resource


@pytest.mark.parametrize(("listed", "reason"), [([], ""), ([{"Id": "1"}], "Docker has no space left to remove it")])
def test_a_network_is_left_only_if_the_engine_still_lists_it(listed, reason):
    api = create_autospec(APIClient, instance=True)
    api.inspect_network.return_value = {}
    api.remove_network.side_effect = APIError("500", explanation="write local-kv.db: no space left on device")
    api.networks.return_value = listed
    assert remove_resource(api, OwnedResource("network", "1", "valkey-net")) == reason
