"""The stock of each product. The whole process shares one client."""

from functools import cache

from django.conf import settings
from redis.backoff import ConstantBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry


@cache
def client() -> RedisCluster:
    # Give up on a dead node after a second, and retry until a replica has taken over.
    # The pause between the retries needs redis-py 8.2.
    retry = Retry(ConstantBackoff(1), 15, RedisCluster.ERRORS_ALLOW_RETRY)
    return RedisCluster.from_url(settings.VALKEY_URL, socket_connect_timeout=1, retry=retry)


def count(product: str) -> int:
    return int(client().get(f"stock:{product}") or 0)


def take_one(product: str) -> int:
    """Return how many are left."""
    return client().decr(f"stock:{product}")
