"""Writes keys of every type into a server, and compares a cluster with it."""

import os

import redis

LIBRARY = "#!lua name=shop\nredis.register_function('answer', function() return 42 end)"
EXPIRY_MS = 4_000_000_000_123


def address(client):
    return f"127.0.0.1:{client.get_connection_kwargs()['port']}"


def write_every_type(client, *, expiring_fields):
    """Write each type in its small and its large encoding, under names of every form."""
    with client.pipeline(transaction=False) as pipe:
        for name in (b"", b"-7", b"300", b"70000", b"\xff\x00\r\n", b"long" * 100, os.urandom(20_000), b"{tag}x"):
            pipe.set(name, name * 3)
        pipe.set("number", 12345).set("later", "x", pxat=EXPIRY_MS).set("large", os.urandom(5 << 20))
        for size in (2, 700):
            members = [f"member {number}" * (size // 100 + 1) for number in range(size)]
            pipe.rpush(f"list{size}", *members).sadd(f"set{size}", *members).sadd(f"integers{size}", *range(size))
            pipe.hset(f"hash{size}", mapping=dict.fromkeys(members, 1))
            pipe.zadd(f"zset{size}", {**{member: len(member) / 8 for member in members}, "last": float("inf")})
            for number in range(size):
                pipe.xadd(f"stream{size}", {"number": number})
            pipe.xgroup_create(f"stream{size}", "group", 0).xreadgroup("group", "worker", {f"stream{size}": ">"}, 1)
        if expiring_fields:
            pipe.hset("fields", mapping={"a": 1, "b": 2}).execute_command(
                "HPEXPIREAT", "fields", EXPIRY_MS, "FIELDS", 1, "a"
            )
        pipe.function_load(LIBRARY)
        pipe.execute()


READ = {
    b"string": ("GET",), b"list": ("LRANGE", 0, -1), b"set": ("SMEMBERS",), b"hash": ("HGETALL",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"), b"stream": ("XRANGE", "-", "+"),
}  # fmt: skip


def contents(client):
    """Every key with its type, expiry time and value, as a client reads them."""
    keys = {}
    for key in client.scan_iter(count=1000):
        command, *args = READ[kind := client.type(key)]
        groups = client.xpending(key, "group") if kind == b"stream" else None
        keys[key] = kind, client.pexpiretime(key), client.execute_command(command, key, *args), groups
    return keys


def assert_contents(rig, expected, *, expiring_fields=False):
    with redis.RedisCluster("127.0.0.1", rig.ports()[0], protocol=2) as client:
        assert contents(client) == expected
        assert client.fcall("answer", 1, "any") == 42
        if expiring_fields:
            assert client.execute_command("HPEXPIRETIME", "fields", "FIELDS", 2, "a", "b") == [EXPIRY_MS, -1]
