"""Which queries advance together, which are waited for, and which sort their input."""

from dataclasses import replace

import pytest

from pipelines.driver.query_graph import QueryGraph, QueryNode
from pipelines.metastore.deploy import DeployedStage
from pipelines.plan import EVERY_RECORD, Query
from pipelines.plan.flow import flow_of
from pipelines.plan.sql_plan import with_every_change
from pipelines.plan.stage import stage_of
from pipelines.plan.table_stages import by_row_query, in_stages
from pipelines.sources.idle_inputs import Lateness
from pipelines.sources.time_order import TimeOrder
from pipelines.sql import parse_pipeline

WINDOW = "WINDOW TUMBLING (SIZE 1 SECOND, GRACE PERIOD 2 SECONDS)"


def nodes(pipeline, streams, *statements, tasks=2):
    """The queries by name. Every stream or table has its name as its topic."""
    declared = [f"CREATE STREAM {s} (k STRING KEY, v STRING) WITH (kafka_topic='{s}', format='json')" for s in streams]
    parsed = parse_pipeline(";\n".join([*declared, *statements]) + ";", pipeline=pipeline, default_tasks=tasks)
    chains = {}
    for plan in in_stages(parsed.plans, pipeline):
        if isinstance(plan, Query) and not plan.tasks:
            # Deployment gives a stateless query one task for each source partition.
            plan = replace(plan, tasks=tasks)
        chains.setdefault(stage_of(plan).query, []).append(DeployedStage(pipeline, plan, "", ""))
    return {name: QueryNode(pipeline, name, "", tuple(stages)) for name, stages in chains.items()}


def create(kind, name, select):
    return f"CREATE {kind} {name} WITH (kafka_topic='{name}') AS {select}"


def copy(name, source):
    return create("STREAM", name, f"SELECT * FROM {source}")


def pairs(name, left, right):
    return create("STREAM", name, f"SELECT l.k AS k, r.v AS v FROM {left} l JOIN {right} r WITHIN 1 HOUR ON l.k = r.k")


def graph_of(*pipelines):
    return QueryGraph(node for each in pipelines for node in each.values())


def plan(graph, pipeline):
    """Each group's members, and whom it waits for."""
    return [tuple("".join(q.name for q in some) for some in (g, graph.awaited(g))) for g in graph.groups(pipeline)]


def test_only_queries_that_feed_each_other_advance_together():
    graph = graph_of(nodes("p", "st", copy("a", "s"), copy("x", "s"), copy("b", "t"), pairs("c", "a", "b")))
    assert [("abc", ""), ("x", "")] == plan(graph, "p")


def test_a_reader_waits_for_all_layers_of_other_pipelines_in_their_order():
    graph = graph_of(
        nodes("r", "bs", pairs("c", "b", "s")), nodes("q", "a", copy("b", "a")), nodes("p", "s", copy("a", "s"))
    )
    assert [("c", "ab")] == plan(graph, "r")


def test_a_detour_through_another_pipeline_splits_a_group():
    own, other = nodes("p", "sb", copy("a", "s"), pairs("c", "a", "b")), nodes("q", "a", copy("b", "a"))
    assert [("a", ""), ("c", "ab")] == plan(graph_of(own, other), "p")
    # A group that was formed before the detour existed must not wait for it: it would wait for itself.
    assert [] == graph_of(own, other).awaited(graph_of(own).groups("p")[0])


def test_no_query_on_a_cycle_is_waited_for():
    own = nodes("p", "sb", copy("z", "s"), pairs("a", "z", "b"))
    graph = graph_of(own, nodes("q", "a", copy("b", "a")), nodes("r", "b", copy("c", "b")))
    assert [("z", ""), ("a", "z")] == plan(graph, "p")
    assert [("b", "z")] == plan(graph, "q")
    assert [("c", "z")] == plan(graph, "r")


def test_every_table_behind_a_lookup_writes_each_change():
    found = nodes(
        "p",
        "s",
        create("TABLE", "latest", "SELECT k, LATEST_BY_OFFSET(v) AS v FROM s GROUP BY k"),
        create("TABLE", "counts", "SELECT v, COUNT(*) AS n FROM latest GROUP BY v"),
        create("TABLE", "unread", "SELECT v, COUNT(*) AS n FROM latest GROUP BY v"),
        create("STREAM", "joined", "SELECT s.v, n FROM s JOIN counts c ON s.v = c.v"),
    )
    assert {"latest", "counts"} == {node.name for node in graph_of(found).looked_up("p")}
    by_row, by_group = (with_every_change(each.stage) for each in found["counts"].stages)
    flow = flow_of(with_every_change(found["joined"].first))
    assert {EVERY_RECORD} == {by_row_query(by_row).emission, by_group.definition.emission, flow.query.emission}


def test_a_window_holds_back_the_streams_that_reach_it_and_no_table():
    found = nodes(
        "p",
        "st",
        create("TABLE", "latest", "SELECT k, LATEST_BY_OFFSET(v) AS v FROM t GROUP BY k"),
        create("STREAM", "joined", "SELECT s.k AS k, l.v AS v FROM s JOIN latest l ON s.k = l.k"),
        create("TABLE", "counts", f"SELECT v, COUNT(*) AS n FROM joined {WINDOW} GROUP BY v"),
    )
    graph = graph_of(found)
    rules = {topic: each for (_, topic), each in graph.lateness(*graph.groups("p")).items() if each}
    assert {topic: {Lateness(2000, 1000, 1000)} for topic in ("s", "joined")} == rules


def test_a_reader_keeps_the_order_of_a_key_where_it_shows():
    def order(upstream, aggregate, window=WINDOW):
        found = nodes(
            "p", "s", upstream, create("TABLE", "r", f"SELECT k, {aggregate} AS x FROM u {window} GROUP BY k")
        )
        return graph_of(found).orders(found["r"]).get(0)

    kept, moved = (
        pairs("u", "s", "s"),
        create(
            "STREAM", "u", "SELECT l.v AS k, r.v AS v FROM s l JOIN s r WITHIN 1 HOUR ON l.k = r.k PARTITION BY l.v"
        ),
    )
    assert TimeOrder.STRICT is order(kept, "COUNT(*)") is order(moved, "LATEST_BY_OFFSET(v)")
    assert TimeOrder.WITHIN_KEYS is order(kept, "LATEST_BY_OFFSET(v)")
    assert order(kept, "COUNT(*)", window="") is None


MOVED = "SELECT v AS k, k AS v FROM s PARTITION BY v"
JOINED = "SELECT l.k AS k, r.v AS v FROM s l JOIN s r WITHIN 1 HOUR ON l.k = r.k"
TWO_KEYS = "CREATE STREAM two (k STRING KEY, n INT KEY, v STRING) WITH (kafka_topic='two', format='json')"
NO_KEY = "CREATE STREAM bare (k STRING, v STRING) WITH (kafka_topic='bare', format='json')"


def order_of_latest(*statements, tasks=2):
    """How LATEST_BY_OFFSET sorts the stream `u`."""
    latest = create("TABLE", "r", "SELECT k, LATEST_BY_OFFSET(v) AS v FROM u GROUP BY k")
    found = nodes("p", "s", TWO_KEYS, NO_KEY, *statements, latest, tasks=tasks)
    return graph_of(found).orders(found["r"]).get(0)


@pytest.mark.parametrize("copies", [0, 1, 2])
@pytest.mark.parametrize(
    ("select", "order"),
    [
        ("SELECT * FROM s WHERE v <> ''", TimeOrder.WITHIN_KEYS),
        ("SELECT * FROM two", TimeOrder.WITHIN_KEYS),
        ("SELECT k, v, ROWTIME AS t FROM s PARTITION BY k, v", TimeOrder.WITHIN_KEYS),
        ("SELECT k, CAST(n AS STRING) AS m, v FROM two PARTITION BY k, CAST(n AS STRING)", TimeOrder.WITHIN_KEYS),
        ("SELECT * FROM (SELECT k, v FROM s)", TimeOrder.WITHIN_KEYS),
        (JOINED, TimeOrder.WITHIN_KEYS),
        (f"SELECT * FROM ({JOINED})", TimeOrder.WITHIN_KEYS),
        (MOVED, TimeOrder.STRICT),
        ("SELECT UCASE(k) AS k, v FROM s PARTITION BY UCASE(k)", TimeOrder.STRICT),
        ("SELECT k, v FROM two PARTITION BY k", TimeOrder.STRICT),
        ("SELECT * FROM bare", TimeOrder.STRICT),
        (f"SELECT * FROM ({MOVED})", TimeOrder.STRICT),
        (f"SELECT * FROM (SELECT v AS k, k AS v FROM ({JOINED}) PARTITION BY v)", TimeOrder.STRICT),
    ],
)
def test_offsets_order_a_key_only_if_one_task_wrote_it_in_every_layer(select, order, copies):
    names = [*"ab"[:copies], "u"]
    assert order is order_of_latest(create("STREAM", names[0], select), *map(copy, names[1:], names, strict=False))


def test_a_copy_of_merged_streams_is_sorted_by_time():
    assert TimeOrder.STRICT is order_of_latest(copy("a", "s"), "INSERT INTO a SELECT * FROM s", copy("u", "a"))


def test_a_join_restores_the_order_of_moved_keys():
    assert TimeOrder.WITHIN_KEYS is order_of_latest(create("STREAM", "a", MOVED), pairs("u", "a", "s"))


def test_one_task_writes_moved_keys_in_order():
    assert order_of_latest(create("STREAM", "a", MOVED), copy("u", "a"), tasks=1) is None


def test_a_window_sorts_results_that_were_held_back_even_by_one_task():
    outer = "SELECT l.k AS k, r.v AS v FROM s l LEFT JOIN s r WITHIN 1 HOUR GRACE PERIOD 0 SECONDS ON l.k = r.k"
    latest = create("TABLE", "r", f"SELECT k, LATEST_BY_OFFSET(v) AS x FROM c {WINDOW} GROUP BY k")
    found = nodes("p", "s", create("STREAM", "u", outer), copy("c", "u"), latest, tasks=1)
    assert {0: TimeOrder.STRICT} == graph_of(found).orders(found["r"])
