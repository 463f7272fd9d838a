"""Random sequences go to a standalone server and to a real cluster. The check finds an error if that refuses one.

The keys have two hash tags, which are on different nodes, and the client enters at a third. So nothing passes by luck.
"""

import random
import re
import socket
from contextlib import ExitStack, closing

import hiredis
import pytest

from tests.support.prerequisites import THOROUGH, find_server
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.cluster_compat.check import ClusterCheck
from valkey_bootstrap.operations.cluster_compat.command_rules import ClusterLimits
from valkey_bootstrap.planning.server_versions import escapes_quotes, supports_sort_patterns
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo
from valkey_bootstrap.runtimes import binaries

SEQUENCES = 20_000 if THOROUGH else 1500
TAGS = (b"{c}", b"{a}")  # on the second and the third of three primaries
ODD_TEXT = (b"", b"x", b'"', b"\\", b"\xff\r\n", b"{b}", b"STORE", b"STREAMS")
SCRIPT = b"for _, key in ipairs(ARGV) do redis.call('exists', key) end"
SCRIPTS = {
    "$plain": SCRIPT,
    "$shebang": b"#!lua\n" + SCRIPT,
    "$cross": b"#!lua flags=allow-cross-slot-keys\n" + SCRIPT,
    "$alone": b"#!lua flags=no-cluster\nreturn 1",
}
LIBRARY = (
    b"""#!lua name=lib
local function run(KEYS, ARGV) %b end
redis.register_function('plain', run)
redis.register_function{function_name='alone', callback=run, flags={'no-cluster'}}"""
    % SCRIPT
)

# K is a key, P a pattern of keys, and V any other text. `MSETEX` is missing, since Valkey 9.1.0 does not route it: any
# node accepts its keys, which are then lost.
TEMPLATES = """
GET K; SET K V; HSET K V V; OBJECT ENCODING K; MEMORY USAGE K; XINFO STREAM K; PING; PUBLISH K V; SPUBLISH K V
MGET K K; MSET K V K V; MSETNX K V K V; DEL K K K; EXISTS K K; TOUCH K K; UNLINK K K
RENAME K K; COPY K K; COPY K K DB 0; COPY K K REPLACE DB 2; LCS K K; BITOP AND K K K; PFCOUNT K K; PFMERGE K K
SINTER K K; SDIFFSTORE K K K; SMOVE K K V; SINTERCARD 2 K K LIMIT 1; LMOVE K K LEFT RIGHT; RPOPLPUSH K K
LMPOP 2 K K LEFT; BLPOP K K 0.001; BLMPOP 0.001 1 K LEFT; BZMPOP 0.001 2 K K MIN; ZUNION 2 K K WITHSCORES
ZUNIONSTORE K 2 K K WEIGHTS 1 2; ZDIFFSTORE K 1 K; ZRANGESTORE K K 0 1; ZINTERCARD 2 K K
XREAD COUNT 1 STREAMS K K 0 0; XREAD STREAMS K 0; XREADGROUP GROUP V V STREAMS K K > >
GEORADIUS K 0 0 1 km; GEORADIUS K 0 0 1 km STORE K; GEOSEARCHSTORE K K FROMLONLAT 0 0 BYRADIUS 1 km
SORT K; SORT K LIMIT 0 1 STORE K; SORT K BY nosort; SORT K BY P; SORT K GET P; SORT K GET K; SORT_RO K GET #
MIGRATE 127.0.0.1 1 $empty 0 1 KEYS M M; SELECT 0; SELECT 2; MOVE K 2; SWAPDB 0 1; KEYS P; DBSIZE
EVAL $plain 0; EVAL $plain 0 K; EVAL $plain 1 K K; EVAL $plain 2 K K; EVAL $shebang 1 K K K; EVAL $cross 1 K K
EVAL $alone 1 K; EVAL_RO $plain 1 K K; FCALL plain 0 K; FCALL plain 1 K K; FCALL plain 2 K K; FCALL alone 1 K
"""
REFUSAL = re.compile(r"^(CROSSSLOT|MOVED)|non local key|same slot|(?i:cluster mode)|DB index|no-cluster")


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.parser = hiredis.Reader()

    def call(self, *args):
        self.socket.sendall(hiredis.pack_command(args))
        return self.read()

    def read(self):
        while (reply := self.parser.gets()) is False:
            data = self.socket.recv(65536)
            assert data, "the server has closed the connection"
            self.parser.feed(data)
        return reply

    def close(self):
        self.socket.close()


def random_sequence(rng, templates, texts):
    """Return one command, or a transaction. Most of its keys have the same tag."""
    usual, other = rng.sample(TAGS, 2)

    def key():
        return (other if rng.random() < 0.2 else usual) + rng.choice(texts)

    def command(template):
        makers = {
            "K": key,
            "M": lambda: key() + b"missing",  # so the server connects nowhere
            "P": lambda: rng.choice([key() + b"*", b"*" + key()]),
            "V": lambda: rng.choice(texts),
            "$empty": bytes,
        }
        return [makers[word]() if word in makers else SCRIPTS.get(word, word.encode()) for word in template.split()]

    if rng.random() < 0.6:
        return [command(rng.choice(templates))]
    watching = [command(template) for template in rng.choices(["WATCH K", "WATCH K K"], k=rng.randrange(3))]
    queued = [command(template) for template in rng.choices(templates, k=rng.randint(1, 3))]
    return [*watching, [b"MULTI"], *queued, [b"EXEC"]]


def errors_in(reply):
    if isinstance(reply, list):
        return [error for item in reply for error in errors_in(item)]
    return [str(reply)] if isinstance(reply, hiredis.ReplyError) else []


def refusals_of_cluster(nodes, sequence):
    """Send a sequence to one node, as a cluster client would: to the node of its first key, if it has one."""

    def send_to(node):
        return errors_in([node.call(*command) for command in [*sequence, [b"RESET"]]])

    errors = send_to(next(iter(nodes.values())))
    redirections = [error for error in errors if error.startswith("MOVED")]
    if redirections:
        errors = send_to(nodes[int(redirections[0].rpartition(":")[2])])
    return [error for error in errors if REFUSAL.search(error)]


@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_the_check_agrees_with_a_cluster(version, tmp_path):
    where = {"runtime": "process", "server": find_server(version), "state_root": tmp_path, "settings": {"hz": 500}}
    with ExitStack() as stack:

        def connect(node):
            return stack.enter_context(closing(Connection(node.addresses.host.port)))

        [server] = stack.enter_context(blocking.cluster(mode="standalone", **where)).nodes
        cluster = stack.enter_context(blocking.cluster(nodes=3, **where))
        nodes = {node.addresses.host.port: connect(node) for node in cluster.nodes}
        client, monitor = connect(server), connect(server)
        for node in (client, *nodes.values()):
            assert node.call("FUNCTION", "LOAD", LIBRARY) == b"lib"
        table = [CommandInfo.from_reply(entry) for entry in client.call("COMMAND")]
        release = binaries.find_server(where["server"])
        limits = ClusterLimits(1, supports_sort_patterns(release))
        texts = ODD_TEXT + ((b'" "',) if escapes_quotes(release) else ())
        known = {info.name.decode() for info in table}
        templates = [text for text in re.split("; |\n", TEMPLATES.strip()) if text.split()[0] in known]
        monitor.call("MONITOR")

        rng = random.Random(version)
        refused = 0
        for _ in range(SEQUENCES):
            sequence = random_sequence(rng, templates, texts)
            for command in [*sequence, [b"RESET"]]:
                client.call(*command)
            check = ClusterCheck(table, limits, [LIBRARY], escapes_quotes=escapes_quotes(release))
            while not (line := monitor.read()).endswith(b'] "RESET"'):
                check.feed(b"+" + line)
            refusals = refusals_of_cluster(nodes, sequence)
            assert bool(check.report().errors) == bool(refusals), (sequence, refusals, check.report())
            refused += bool(refusals)
    assert 0.3 < refused / SEQUENCES < 0.7
