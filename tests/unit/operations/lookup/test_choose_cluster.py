"""Which cluster a command line means."""

from __future__ import annotations

from dataclasses import replace
from typing import get_args

import pytest

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.choose_cluster import Listing, Search, choose_cluster
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterFile,
    ClusterQuery,
    KnownCluster,
    Location,
    Purpose,
    with_option,
)
from valkey_bootstrap.operations.lookup.enclosing_run import RunCluster
from valkey_bootstrap.operations.lookup.selection_errors import find_similar_name

SHOP = KnownCluster("shop", frozenset({"127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"}))
WEB2 = KnownCluster("web2", frozenset({"127.0.0.1:7101"}))
STOPPED = KnownCluster("old")
ALL = (SHOP, WEB2, STOPPED)
THEIRS = "10.0.0.1:7001"
NONE, SEVERAL = "no-such-cluster", "which-cluster"


def decide(query, clusters_at, *, complete=True):
    """Answer the searches of `choose_cluster`. Return its choice, and the searches."""
    listings = {}
    while isinstance(step := choose_cluster(query, listings), Search):
        assert step not in listings
        found = [cluster for cluster in clusters_at(step.location) if step.name in (None, cluster.name)]
        listings[step] = Listing(found, complete)
    return step, list(listings)


def choose(query, known, *, complete=True):
    choice, _ = decide(query, lambda _: known, complete=complete)
    return choice.name or choice.addresses


HOME, OF_RUN = Location(), Location("process", "/run")
DEV = KnownCluster("dev", frozenset({"127.0.0.1:7001"}))
OWN = KnownCluster("own", in_project=True)
FOREIGN = KnownCluster("valkey", foreign_directory="/other")
ELSEWHERE = replace(FOREIGN, other_repository="/other")
TESTS = KnownCluster("tests", created_at="1")
TEMPORARY = RunCluster("tests", "process", "/run", "1", temporary=True, run_pid=1)
EXISTING = replace(TEMPORARY, temporary=False)
NAMED_FILE, NAMELESS_FILE = ClusterFile("a.toml", "dev"), ClusterFile("a.toml", "")
ASKS = SEVERAL

SITUATIONS = {
    # The query, the clusters at home and those of `run`; then the result for: show, change, empty, delete.
    "a name": ({"clusters": ("dev",), "default": "own"}, [DEV, OWN], [], "dev dev dev dev"),
    "an unknown name": ({"clusters": ("x",)}, [DEV], [], f"{NONE} {NONE} {NONE} x"),
    "a name from another project": ({"clusters": ("valkey",)}, [FOREIGN], [], "valkey valkey valkey valkey"),
    "an address": ({"clusters": ("127.0.0.1:7001",)}, [DEV], [], f"dev dev {ASKS} dev"),
    "an external address": ({"clusters": (THEIRS,)}, [DEV], [], f"{THEIRS} {THEIRS} {ASKS} {THEIRS}"),
    "a name under run": ({"clusters": ("dev",), "run": TEMPORARY}, [DEV], [TESTS], "dev dev dev dev"),
    "the name of run": ({"clusters": ("tests",), "run": EXISTING}, [TESTS], [TESTS], "run run run run"),
    "the name of run, and a state directory": (
        {"clusters": ("tests",), "run": TEMPORARY, "has_state_root_flag": True}, [TESTS], [TESTS],
        "tests tests tests tests",
    ),
    "a file": ({"file": NAMED_FILE}, [DEV, OWN], [], "dev dev dev dev"),
    "a file against the variable": ({"file": NAMED_FILE, "default": "own"}, [DEV, OWN], [], f"{ASKS} " * 4),
    "a file against run": ({"file": NAMED_FILE, "run": TEMPORARY}, [DEV], [TESTS], f"{ASKS} " * 4),
    "a nameless file": ({"file": NAMELESS_FILE}, [DEV, FOREIGN], [], f"valkey valkey valkey {ASKS}"),
    "a nameless file and the variable": ({"file": NAMELESS_FILE, "default": "valkey"}, [FOREIGN], [], "valkey " * 4),
    "a nameless file under run": (
        {"file": NAMELESS_FILE, "default": "dev", "run": TEMPORARY}, [DEV], [TESTS], "run run run run",
    ),
    "the same under run --name": ({"file": NAMELESS_FILE, "run": EXISTING}, [], [TESTS], f"run run {ASKS} {ASKS}"),
    "the variable": ({"default": "valkey"}, [DEV, FOREIGN], [], f"valkey valkey {ASKS} valkey"),
    "the variable under run": ({"default": "dev", "run": TEMPORARY}, [DEV], [TESTS], f"dev dev {ASKS} dev"),
    "the variable names that of run": ({"default": "tests", "run": TEMPORARY}, [TESTS], [TESTS], "run run run run"),
    "or that of run --name": ({"default": "tests", "run": EXISTING}, [], [TESTS], f"run run {ASKS} run"),
    "run": ({"run": TEMPORARY, "project": "dev"}, [DEV, TESTS], [TESTS], "run run run run"),
    "run --name": ({"run": EXISTING}, [DEV], [TESTS], f"run run {ASKS} {ASKS}"),
    "run, whose cluster is gone": ({"run": TEMPORARY}, [DEV, TESTS], [], f"{NONE} {NONE} {NONE} run"),
    "run, whose cluster was created again": (
        {"run": TEMPORARY}, [], [replace(TESTS, created_at="2")], f"run run {ASKS} {ASKS}",
    ),
    "run, whose kept cluster was taken over": (
        {"run": TEMPORARY}, [], [replace(TESTS, kept=True, owner_pid=2)], f"{NONE} " * 4,
    ),
    "the project's cluster": ({"project": "valkey"}, [DEV, FOREIGN], [], f"valkey valkey {ASKS} valkey"),
    "a cluster created in the project": ({"project": "x"}, [DEV, OWN], [], f"own own {ASKS} own"),
    "two clusters in the project": ({"project": "dev"}, [DEV, OWN], [], f"{ASKS} " * 4),
    "a project without a cluster": ({"project": "x"}, [DEV], [], f"dev {NONE} {ASKS} {NONE}"),
    "the same, beside two others": ({"project": "x"}, [DEV, FOREIGN], [], f"{ASKS} {NONE} {ASKS} {NONE}"),
    "the only cluster": ({}, [DEV], [], f"dev dev {ASKS} dev"),
    "the only cluster, from another project": ({}, [FOREIGN], [], f"valkey valkey {ASKS} {ASKS}"),
    "the only cluster, from another repository": ({}, [ELSEWHERE], [], f"valkey {ASKS} {ASKS} {ASKS}"),
    "the same, with a nameless file": ({"file": NAMELESS_FILE}, [ELSEWHERE], [], f"valkey {ASKS} {ASKS} {ASKS}"),
    "the same, with its name": ({"clusters": ("valkey",)}, [ELSEWHERE], [], "valkey " * 4),
    "the same, with the project's name": ({"project": "valkey"}, [ELSEWHERE], [], f"valkey valkey {ASKS} valkey"),
    "two clusters": ({}, [DEV, OWN], [], f"{ASKS} " * 4),
    "no cluster": ({}, [], [], f"{NONE} {NONE} {ASKS} {NONE}"),
}  # fmt: skip


def outcome_of(query, at_home, of_run):
    """Return the name, the address or the error code. "run" is a cluster in the location of `run`."""
    try:
        choice, _ = decide(query, {HOME: at_home, OF_RUN: of_run}.__getitem__)
    except UsageError as error:
        return error.code
    if choice.search.location == OF_RUN:
        return "run"
    return choice.name or choice.addresses[0]


@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_purpose_in_every_situation(situation):
    fields, at_home, of_run, expected = SITUATIONS[situation]
    outcomes = {each: outcome_of(ClusterQuery(purpose=each, **fields), at_home, of_run) for each in get_args(Purpose)}
    # Reading is like changing, except in another repository.
    assert outcomes.pop("read") == ("valkey" if ELSEWHERE in at_home else outcomes["change"])
    assert list(outcomes.values()) == expected.split()


@pytest.mark.parametrize(("node", "expected"), [("0", "run"), ("tests0", "run"), ("30ce", "run"), ("dev0", "dev")])
def test_a_node_of_run_is_not_taken_from_another_cluster_of_its_name(node, expected):
    assert outcome_of(ClusterQuery(nodes=(node,), run=TEMPORARY), [DEV, TESTS], [TESTS]) == expected


@pytest.mark.parametrize("fields", [{"clusters": ("dev",)}, {"default": "dev", "nodes": ("3",)}, {"file": NAMED_FILE}])
def test_a_named_cluster_is_found_without_listing_the_others(fields):
    _, searches = decide(ClusterQuery(**fields), lambda _: [DEV, OWN])
    assert searches == [Search(HOME, "dev")]


@pytest.mark.parametrize(
    ("query", "meant"),
    [
        (ClusterQuery(("shop",)), "shop"),
        (ClusterQuery(("old",), nodes=("shop1",)), "old"),
        (ClusterQuery(("127.0.0.1:7002",)), "shop"),
        (ClusterQuery(("127.0.0.1:7002", "127.0.0.1:7001")), "shop"),
        (ClusterQuery((THEIRS,)), (THEIRS,)),
        # One of them is unknown: it may have joined later, or belong to another cluster. So both addresses are queried.
        (ClusterQuery(("127.0.0.1:7002", THEIRS)), ("127.0.0.1:7002", THEIRS)),
        (ClusterQuery(nodes=("shop3",)), "shop"),
        (ClusterQuery(nodes=("web2-0",)), "web2"),
        (ClusterQuery(nodes=("127.0.0.1:7101",)), "web2"),
        (ClusterQuery(nodes=("2", "shop1")), "shop"),
        (ClusterQuery(nodes=(THEIRS,)), (THEIRS,)),
        (ClusterQuery(default="web2"), "web2"),
        (ClusterQuery(nodes=("3",), default="web2"), "web2"),
        (ClusterQuery(nodes=("shop3",), default="web2"), "shop"),
        (ClusterQuery(default="127.0.0.1:7101"), "web2"),
    ],
)
def test_the_cluster_is_found_by_name_address_or_node(query: ClusterQuery, meant: str | tuple[str, ...]) -> None:
    assert choose(query, ALL) == meant


@pytest.mark.parametrize("nodes", [(), ("3",), ("1f0c",), ("valkey3",)])
def test_the_only_cluster_need_not_be_named(nodes: tuple[str, ...]) -> None:
    assert choose(ClusterQuery(nodes=nodes), [SHOP]) == "shop"
    # `--runtime` disambiguates the same name in two runtimes.
    assert choose(ClusterQuery(nodes=nodes), [SHOP, SHOP]) == "shop"


@pytest.mark.parametrize(
    "query",
    [ClusterQuery(purpose="delete"), ClusterQuery(("missing",)), ClusterQuery(project="blog")],
    ids=["delete", "unknown name", "project without a cluster"],
)
def test_errors_list_kept_clusters_last(query: ClusterQuery) -> None:
    kept = [KnownCluster(f"kept-{number:010}d", orphan=True, kept=True) for number in range(9)]
    with pytest.raises(UsageError) as raised:
        choose(query, [*kept, SHOP])
    assert "shop, kept-" in f"{raised.value.message} {raised.value.hint}"


def test_the_only_known_cluster_must_be_named_if_an_engine_was_not_queried() -> None:
    with pytest.raises(UsageError):
        choose(ClusterQuery(), [SHOP], complete=False)
    assert choose(ClusterQuery(("shop",)), [SHOP], complete=False) == "shop"


NAMED = KnownCluster("shop", in_project=True)
SECOND = KnownCluster("scratch", in_project=True)
IDLE_KEPT = KnownCluster("kept", in_project=True, orphan=True, kept=True)
BUSY_KEPT = KnownCluster("kept", in_project=True, kept=True, unrelated=True)
TESTS_ELSEWHERE = KnownCluster("pytest", in_project=True, unrelated=True)
ORPHAN = KnownCluster("orphan", in_project=True, orphan=True, unrelated=True)
CALLING_TEST = KnownCluster("caller", in_project=True)


@pytest.mark.parametrize(
    ("known", "in_project", "without_project", "for_delete"),
    [
        # An idle kept cluster is never guessed.
        ([IDLE_KEPT], NONE, NONE, NONE),
        ([IDLE_KEPT, NAMED], "shop", "shop", SEVERAL),
        ([IDLE_KEPT, SECOND], "scratch", "scratch", SEVERAL),
        ([IDLE_KEPT, CALLING_TEST], "caller", "caller", SEVERAL),
        ([IDLE_KEPT, NAMED, SECOND], SEVERAL, SEVERAL, SEVERAL),
        ([BUSY_KEPT], "kept", "kept", "kept"),
        # The named cluster wins over temporary ones.
        ([NAMED, TESTS_ELSEWHERE], "shop", SEVERAL, SEVERAL),
        ([NAMED, BUSY_KEPT, ORPHAN], "shop", SEVERAL, SEVERAL),
        ([NAMED, CALLING_TEST], SEVERAL, SEVERAL, SEVERAL),
        ([NAMED, CALLING_TEST, TESTS_ELSEWHERE], SEVERAL, SEVERAL, SEVERAL),
        ([NAMED, SECOND, TESTS_ELSEWHERE], SEVERAL, SEVERAL, SEVERAL),
        ([SECOND, TESTS_ELSEWHERE], SEVERAL, SEVERAL, SEVERAL),
        ([TESTS_ELSEWHERE], "pytest", "pytest", "pytest"),
    ],
)
def test_a_command_without_a_name_beside_tests(known, in_project, without_project, for_delete):
    def outcome(query):
        try:
            return choose(query, known)
        except UsageError as error:
            return error.code

    project = "shop"
    assert outcome(ClusterQuery(project=project)) == in_project
    assert outcome(ClusterQuery()) == without_project
    assert outcome(ClusterQuery(project=project, purpose="delete")) == for_delete


def test_an_idle_kept_cluster_can_be_named():
    assert choose(ClusterQuery(("kept",)), [IDLE_KEPT]) == "kept"
    assert choose(ClusterQuery(nodes=("kept0",)), [IDLE_KEPT]) == "kept"
    with pytest.raises(UsageError) as caught:
        choose(ClusterQuery(argv=("delete",), purpose="delete"), [IDLE_KEPT])
    assert caught.value.hint == "specify one: `valkey-bootstrap delete -c kept`"


@pytest.mark.parametrize(
    ("typed", "query", "code", "message", "hint"),
    [
        ("logs 3", ClusterQuery(nodes=("3",)), "which-cluster", "there are 3 clusters: shop, web2, old",
         "specify one: `valkey-bootstrap logs 3 -c NAME`"),
        ("call PING", ClusterQuery(), "which-cluster", "there are 3 clusters: shop, web2, old",
         "specify one: `valkey-bootstrap call -c NAME PING`"),
        ("status shpo", ClusterQuery(("shpo",)), "no-such-cluster", 'there is no cluster "shpo"',
         "did you mean `valkey-bootstrap status shop`?"),
        ("status --name=shpo", ClusterQuery(("shpo",)), "no-such-cluster", 'there is no cluster "shpo"',
         "did you mean `valkey-bootstrap status --name=shpo -c shop`?"),
        ("status x", ClusterQuery(("x",)), "no-such-cluster", 'there is no cluster "x"',
         "existing clusters: shop, web2, old"),
        ("wait shop3", ClusterQuery(("shop3",)), "no-such-cluster", 'there is no cluster "shop3"',
         'it is a node of "shop": use `valkey-bootstrap wait shop`'),
        ("rm shop3", ClusterQuery(("shop3",), node_command="remove-node"), "no-such-cluster",
         'there is no cluster "shop3"', 'it is a node of "shop": use `valkey-bootstrap remove-node shop3`'),
        ("logs shop -f", ClusterQuery(nodes=("shop",)), "no-such-node", '"shop" is a cluster, not a node',
         "to select the cluster, use `valkey-bootstrap logs -c shop -f`"),
        ("remove-node shop1 web2-1", ClusterQuery(nodes=("shop1", "web2-1")), "usage",
         "these nodes belong to different clusters: shop1, web2-1", "specify nodes from a single cluster"),
    ],
)  # fmt: skip
def test_errors_name_the_right_command(typed: str, query: ClusterQuery, code: str, message: str, hint: str) -> None:
    with pytest.raises(UsageError) as caught:
        choose(replace(query, argv=tuple(typed.split())), ALL)
    assert (caught.value.code, caught.value.message, caught.value.hint) == (code, message, hint)


def test_errors_of_the_api_name_no_command() -> None:
    with pytest.raises(UsageError) as caught:
        choose(ClusterQuery(), ALL)
    assert caught.value.hint == "specify one by name"
    with pytest.raises(UsageError) as caught:
        choose(ClusterQuery(("shpo",)), ALL)
    assert caught.value.hint == 'did you mean "shop"?'


@pytest.mark.parametrize("name", ["shpo", "hsop", "sop", "shoop"])
def test_typos(name: str) -> None:
    assert find_similar_name(name, ALL) == "shop"


@pytest.mark.parametrize("name", ["shop7", "web1", "web", "blog", "web22", "shopping"])
def test_names_of_other_clusters_are_not_typos(name: str) -> None:
    assert not find_similar_name(name, ALL)


def test_options_are_put_where_they_are_read() -> None:
    assert with_option(("logs", "3", "-f"), "-c", "shop") == "`valkey-bootstrap logs 3 -f -c shop`"
    assert with_option(("call", "--", "GET", "a b"), "-c", "shop") == "`valkey-bootstrap call -c shop -- GET 'a b'`"


def test_the_name_of_a_sentinel_selects_its_deployment():
    known = [KnownCluster("shop"), KnownCluster("queue")]
    assert choose(ClusterQuery(nodes=("queue-sentinel0",)), known) == "queue"
