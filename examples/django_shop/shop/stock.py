"""The stock of each product. The whole process shares one client."""

from functools import cache

from django.conf import settings
from redis.cluster import RedisCluster


@cache
def client() -> RedisCluster:
    return RedisCluster.from_url(settings.VALKEY_URL)


def count(product: str) -> int:
    return int(client().get(f"stock:{product}") or 0)


def take_one(product: str) -> int:
    """Return how many are left."""
    return client().decr(f"stock:{product}")
