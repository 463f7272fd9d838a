"""Which cluster a command line means."""

from __future__ import annotations

from dataclasses import replace

import pytest

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterQuery,
    KnownCluster,
    Project,
    choose_cluster,
    find_similar_name,
    with_option,
)

SHOP = KnownCluster("shop", frozenset({"127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"}))
WEB2 = KnownCluster("web2", frozenset({"127.0.0.1:7101"}))
STOPPED = KnownCluster("old")
ALL = (SHOP, WEB2, STOPPED)
THEIRS = "10.0.0.1:7001"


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
    assert choose_cluster(query, ALL) == meant


@pytest.mark.parametrize("nodes", [(), ("3",), ("1f0c",), ("valkey3",)])
def test_the_only_cluster_need_not_be_named(nodes: tuple[str, ...]) -> None:
    assert choose_cluster(ClusterQuery(nodes=nodes), [SHOP]) == "shop"
    # `--runtime` disambiguates the same name in two runtimes.
    assert choose_cluster(ClusterQuery(nodes=nodes), [SHOP, SHOP]) == "shop"


@pytest.mark.parametrize(
    "query",
    [ClusterQuery(deletes=True), ClusterQuery(("missing",)), ClusterQuery(project=Project("blog", lambda _: False))],
    ids=["delete", "unknown name", "project without a cluster"],
)
def test_errors_list_kept_clusters_last(query: ClusterQuery) -> None:
    kept = [KnownCluster(f"kept-{number:010}d", orphan=True, kept=True) for number in range(9)]
    with pytest.raises(UsageError) as raised:
        choose_cluster(query, [*kept, SHOP])
    assert "shop, kept-" in f"{raised.value.message} {raised.value.hint}"


def test_the_only_known_cluster_must_be_named_if_an_engine_was_not_queried() -> None:
    with pytest.raises(UsageError):
        choose_cluster(ClusterQuery(), [SHOP], complete=False)
    assert choose_cluster(ClusterQuery(("shop",)), [SHOP], complete=False) == "shop"


NAMED = KnownCluster("shop", in_project=True)
SECOND = KnownCluster("scratch", in_project=True)
IDLE_KEPT = KnownCluster("kept", in_project=True, orphan=True, kept=True)
BUSY_KEPT = KnownCluster("kept", in_project=True, kept=True, unrelated=True)
TESTS_ELSEWHERE = KnownCluster("pytest", in_project=True, unrelated=True)
ORPHAN = KnownCluster("orphan", in_project=True, orphan=True, unrelated=True)
CALLING_TEST = KnownCluster("caller", in_project=True)
NONE, SEVERAL = "no-such-cluster", "which-cluster"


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
            return choose_cluster(query, known)
        except UsageError as error:
            return error.code

    project = Project("shop", contains=bool)
    assert outcome(ClusterQuery(project=project)) == in_project
    assert outcome(ClusterQuery()) == without_project
    assert outcome(ClusterQuery(project=project, deletes=True)) == for_delete


def test_an_idle_kept_cluster_can_be_named():
    assert choose_cluster(ClusterQuery(("kept",)), [IDLE_KEPT]) == "kept"
    assert choose_cluster(ClusterQuery(nodes=("kept0",)), [IDLE_KEPT]) == "kept"
    with pytest.raises(UsageError) as caught:
        choose_cluster(ClusterQuery(argv=("delete",), deletes=True), [IDLE_KEPT])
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
        choose_cluster(replace(query, argv=tuple(typed.split())), ALL)
    assert (caught.value.code, caught.value.message, caught.value.hint) == (code, message, hint)


def test_errors_of_the_api_name_no_command() -> None:
    with pytest.raises(UsageError) as caught:
        choose_cluster(ClusterQuery(), ALL)
    assert caught.value.hint == "specify one by name"
    with pytest.raises(UsageError) as caught:
        choose_cluster(ClusterQuery(("shpo",)), ALL)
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
    assert choose_cluster(ClusterQuery(nodes=("queue-sentinel0",)), known) == "queue"
