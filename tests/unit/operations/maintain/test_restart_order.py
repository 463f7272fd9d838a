"""Which servers restart concurrently, and which one at a time."""

from dataclasses import replace

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap import plan
from valkey_bootstrap.operations.maintain.restart import restart_order
from valkey_bootstrap.reconcile.rules.views import PollFailure


def test_a_replica_without_a_link_comes_first_unless_it_may_have_the_last_copy():
    views = {**healthy_views(plan(nodes=2, replicas=1))}
    assert restart_order(views, views) == ([], ["valkey1", "valkey0"])
    views["valkey1"] = replace(views["valkey1"], link="down")
    assert restart_order(views, views) == (["valkey1"], ["valkey0"])
    views["valkey0"] = PollFailure("stopped")
    assert restart_order(views, views) == (["valkey0"], ["valkey1"])
