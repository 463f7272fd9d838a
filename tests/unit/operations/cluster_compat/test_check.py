"""The rules of `run --cluster-compat`, on lines as `MONITOR` writes them. Real clusters judge them in `integration`."""

import hashlib
import pickle
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from valkey_bootstrap.operations.cluster_compat.check import ClusterCheck
from valkey_bootstrap.operations.cluster_compat.command_rules import ClusterLimits
from valkey_bootstrap.operations.cluster_compat.monitor_lines import parse_line, unescape
from valkey_bootstrap.operations.cluster_compat.report import MAX_FINDINGS
from valkey_bootstrap.operations.cluster_compat.scripts import MAX_SCRIPTS, find_excerpt
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo

ESCAPES = dict(zip(b'\\"\n\r\t\a\b', (b"\\\\", b'\\"', b"\\n", b"\\r", b"\\t", b"\\a", b"\\b"), strict=True))
CLIENTS = {"lua": b"lua", "module": b"", "other": b"[::1]:5001"}
TOOL = "HELLO 2 SETNAME valkey-bootstrap"


def entry(name, first=0, last=0, step=1, *, key_count_at=None):
    begin = [b"type", b"index", b"spec", [b"index", key_count_at]]
    find = [b"type", b"keynum", b"spec", [b"keynumidx", 0, b"firstkey", 1, b"keystep", 1]]
    flags = [b"movablekeys"] if key_count_at else []
    specs = [[b"begin_search", begin, b"find_keys", find]]
    return CommandInfo.from_reply([name.encode(), -1, flags, first, last, step, [], [], specs, []])


KEYLESS = "discard exec flushdb function hello keys multi psubscribe quit scan script select swapdb unwatch"
COMMANDS = [
    *map(entry, KEYLESS.split()),
    *(entry(name, 1, 1) for name in ("get", "set", "sort_ro")),
    *(entry(name, 1, -1) for name in ("mget", "watch")),
    *(entry(name, key_count_at=2) for name in ("eval", "evalsha", "fcall")),
    entry("mset", 1, -1, 2),
    entry("json.mset", 1, -1, 3),
]


def monitor_line(args, client=b"127.0.0.1:5000"):
    def escape(byte):
        return ESCAPES.get(byte) or (bytes([byte]) if 32 <= byte < 127 else b"\\x%02x" % byte)

    return b"+1.5 [0 %b] %b" % (client, b" ".join(b'"%b"' % b"".join(map(escape, arg)) for arg in args))


def check_of(text, libraries=(), **limits):
    """Feed commands that are separated by semicolons. One that begins with `lua` or the like has that client."""
    check = ClusterCheck(COMMANDS, ClusterLimits(**limits), libraries)
    for command in text.split(";"):
        words = shlex.split(command)
        client = [CLIENTS[words.pop(0)]] if words[0] in CLIENTS else []
        check.feed(monitor_line([word.encode() for word in words], *client))
    return check


def findings(text, *args, **limits):
    """Return each finding with its first example, as one string."""
    return [
        b" ".join(filter(None, [kind.encode(), command, script, *next(iter(found.examples.values()), [])])).decode()
        for (kind, command, script), found in check_of(text, *args, **limits).report().findings.items()
    ]


@given(st.lists(st.binary() | st.text('\\" x').map(str.encode), min_size=1))
def test_every_argument_is_read_back(args):
    line = monitor_line([b"set", *args])
    for first_only, expected in (((), args), ({b"SET"}, args[:1])):
        _, (name, *parsed) = parse_line(line, first_only)
        assert (name, list(map(unescape, parsed))) == (b"SET", expected)


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("JSON.MSET a $ 1 b $ 2", ["cross-slot JSON.MSET a b"]),
        ("MSET a John Smith b s3cret", ["cross-slot MSET a ... ..."]),
        ("module MGET a b; GET a", []),
        ("MULTI; other SET b 1; SET a 1; EXEC", []),
        ("MULTI; GET a; SET a 1; SET b 1; EXEC", ["transaction MULTI (GET, SET) a b"]),
        ("WATCH a; WATCH b", ["transaction WATCH a b"]),
        ("WATCH a; UNWATCH; MULTI; SET b 1; EXEC", []),
        ("WATCH a; QUIT; MULTI; SET b 1; EXEC", []),
        ("WATCH a; EXEC; MULTI; UNWATCH; SET b 1; EXEC", ["transaction MULTI (WATCH, SET) a b"]),
        # A client has disconnected in a transaction, and another one has its port.
        ("MULTI; GET a; GET b; MULTI; GET a; EXEC", []),
        ("FCALL f 1 a; lua GET a; lua GET b; lua GET c", ["undeclared-key FCALL f a b"]),
        ("FCALL f 0; lua KEYS user:*", ["one-node KEYS f user:*"]),
        ("MULTI; FCALL f 0; lua GET a; GET a; EXEC", []),
        ("MULTI; FCALL f 0; lua GET a; EXEC", ["undeclared-key FCALL f a"]),
        ("EVALSHA s3cret 2 a b", ["cross-slot EVALSHA a b"]),
        ("SCAN 0 MATCH user:*", ["one-node SCAN user:*"]),
        ("PSUBSCRIBE news __keyevent@0__:*", ["one-node PSUBSCRIBE __keyevent@0__:*"]),
        ("SCRIPT LOAD x; function flush", ["one-node FUNCTION FLUSH"]),
    ],
)
def test_findings(commands, expected):
    assert findings(commands) == expected


def test_the_limits_of_the_cluster_apply():
    assert findings("SELECT 0; SELECT 3; SELECT 4; SWAPDB 0 1", databases=4) == ["database SELECT 4", "database SWAPDB"]
    assert findings("SORT_RO {a} BY {a}* GET '#'") == []
    assert len(findings("SORT_RO {a} BY {a}* GET '#'", allows_sort_patterns=False)) == 2


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        ([b"MGET", b'{a}" ', b"{a}\\"], []),
        ([b"MGET", b'"a"', b"\\q\xff\\"], [b'"a"', b"\\q\xff\\"]),
        ([b"EVAL", b'return ARGV[1] .. " " .. 1', b"2", b"a", b"b"], [b"a", b"b"]),
        ([b"MSET", b"{a}1", b'{"k": "v"}', b"{a}2", b"\\"], []),
        ([b"MSET", b"a", b'x" "s3cret', b"b", b"1"], [b"a", b"...", b"..."]),
    ],
)
def test_lines_without_escapes_give_the_same_keys_and_no_value(args, expected):
    check = ClusterCheck(COMMANDS, ClusterLimits(), escapes_quotes=False)
    check.feed(b'+1.5 [0 [::1]:5001] "%b"' % b'" "'.join(args).replace(b"\xff", b"\\xff"))
    examples = [example for found in check.report().findings.values() for example in found.examples.values()]
    assert examples == ([expected] if expected else [])


def test_own_connections_are_ignored_until_another_client_has_their_port():
    own = f"other FCALL f 1 a; {TOOL}; SELECT 3; FLUSHDB; MGET a b; EVAL x 0; lua GET b"
    report = check_of(own).report()
    assert (report.findings, report.keyed_commands) == ({}, 1)
    assert findings(f"{own}; QUIT; MGET a b") == ["cross-slot MGET a b"]


def test_a_script_has_one_finding_even_if_its_source_arrives_late():
    digest = hashlib.sha1(b"return x", usedforsecurity=False).hexdigest()
    commands = f"EVALSHA {digest.upper()} 2 a b; EVAL 'return x' 2 a b"
    assert findings(commands) == ["cross-slot EVALSHA `return x` a b"]


def test_no_cluster_counts_only_when_that_script_is_called():
    library = b"""redis.register_function{function_name='Alone', callback=f, flags={'no-writes', 'no-cluster'}}
                  redis.register_function{function_name='fine', callback=f}"""
    assert findings("FCALL fine 1 a; FCALL alone 1 a", [library]) == ["no-cluster FCALL Alone"]
    assert findings("""SCRIPT LOAD '#!lua flags=no-cluster'; EVAL "return 'no-cluster'" 1 a""") == []


def test_a_command_that_was_unknown_at_the_start_makes_the_check_incomplete():
    assert check_of("GET a").report().is_complete
    assert not check_of("GET a; LATE.MGET a b").report().is_complete


@pytest.mark.parametrize(
    ("source", "excerpt"),
    [
        ("return redis.call('set', KEYS[1], ARGV[1])", "return redis.call('set', KEYS[1], ARGV[1])"),
        ("#!lua flags=no-writes,allow-oom\nlocal a = 1\nreturn count2 + b", "return count2 + b"),
        ("local a = " + "word " * 20, "local a = " + "word " * 8 + "word"),
        ("", ""),
    ],
)
def test_the_excerpt_is_the_longest_piece_of_code(source, excerpt):
    assert find_excerpt(source.encode()).decode() == excerpt


SECRET = "a very long secret value that exceeds all the code around it"


@pytest.mark.parametrize(
    "literal",
    [
        *(f"'{SECRET}'", f'"{SECRET}"', f"'it\\'s {SECRET}'", f"'line\\\n{SECRET}'", f"'{SECRET}"),
        *(f"[[\n{SECRET}]]", f"[=[]] {SECRET}]=]", f"--{SECRET}", f"--[[\n{SECRET}]]", "4111111111111111", "0x4111ab"),
    ],
)
def test_the_excerpt_has_no_value(literal):
    assert find_excerpt(f"return redis.call('set', k, {literal})".encode()) == b"return redis.call('set', k"


def test_memory_does_not_grow_with_keys_and_scripts():
    check = check_of("GET a")

    def size_after(first, count):
        for n in range(first, first + count):
            check.feed(monitor_line([b"EVAL", b"return a%d" % n, b"2", b"{a}%d" % n, b"{b}%d" % n]))
            check.feed(monitor_line([b"SELECT", b"%d" % n]))
        return len(pickle.dumps(vars(check)))

    assert size_after(1, MAX_SCRIPTS + 300) == pytest.approx(size_after(10_000, 1000), abs=100)  # counts gain digits
    assert check.report().errors <= MAX_FINDINGS + 2
