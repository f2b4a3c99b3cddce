"""Rewinds and reads of SQL flows, through the command line."""

import json
import shutil
import signal
from collections import Counter
from contextlib import closing

import pyarrow.parquet as pq
import pytest
from fastapi.testclient import TestClient

from ops.routes.query_routes import query_routes
from pipelines.admin.replay_input import query as query_input
from pipelines.metastore.api import create_app
from statestore.errors import InvariantBroken
from statestore.failpoints import REWRITE_CHAIN_POINTS, REWRITE_POINTS, arm
from statestore.kafka.producer import TransactionalProducer
from statestore.log.batch_log import BatchesLog
from tests.support.console.fixtures import desk
from tests.support.flow_desk import QUERIES, FlowDesk, in_order
from tests.support.topic_settings import configure

__all__ = ["desk"]
TOKEN = "a-token-of-16-chars"
TABLES = [name for name in QUERIES if name != "pairs"]


def rewound(desk, *words):
    answer = desk.cli("recover", "@", *words, "--allow-repeats", "--yes", "--json")
    return {each["query"]: each for each in json.loads(answer)["queries"]}


def selected(desk, text):
    result = desk.result(text)
    return in_order(dict(zip(result.columns, row, strict=True)) for row in result.rows)


def test_a_rewind_takes_a_table_of_sessions_back_and_a_restart_forward_again(desk):
    flows = FlowDesk(desk, ["visits"])
    then, earlier = flows.advance(40), flows.table("visits")
    flows.advance()
    later = flows.table("visits")
    assert rewound(desk, "--at", then)["visits"]["corrected"] > 0
    assert later != earlier == flows.table("visits")
    assert "has changed them since" in desk.cli("query", "visits", "--all", "--at-batch", 1, code=1)
    desk.run()
    assert later == flows.table("visits")
    assert selected(desk, "SELECT * FROM visits WHERE k = 'p';") == flows.query("visits", "--key", "p") != []


def test_every_kind_of_flow_is_rewound_though_its_watermarks_were_compacted(desk, monkeypatch):
    # A query that reads only tables follows the corrections.
    flows = FlowDesk(desk, QUERIES, "CREATE TABLE shown AS SELECT k, n + 1 AS m FROM recent;")
    then = flows.advance(40)
    earlier, before = {name: flows.table(name) for name in TABLES}, Counter(flows.records("@-pairs"))
    flows.advance(70)
    later, after = {name: flows.table(name) for name in [*TABLES, "shown"]}, Counter(flows.records("@-pairs"))
    assert [] == [name for name in TABLES if earlier[name] == later[name]]
    assert {None} == {each["as_batch"] for each in rewound(desk, "--at", then, "--dry-run").values()}
    assert later["visits"] == flows.table("visits")
    monkeypatch.setattr(BatchesLog, "done_record", lambda *_: None)
    done = rewound(desk, "--at", then)
    assert set(TABLES) == {name for name, each in done.items() if each["corrected"]}
    assert earlier == {name: flows.table(name) for name in TABLES}
    desk.run()
    assert later == {name: flows.table(name) for name in later}
    assert after + (after - before) == Counter(flows.records("@-pairs")) != after
    assert [] == flows.records("@-dead-letters")


@pytest.mark.timeout(600)
def test_a_rewind_that_is_killed_at_any_step_is_finished_by_repeating_it(desk, points):
    flows = FlowDesk(desk, ["named", "recent"])
    then, earlier = flows.advance(40), [flows.table("named"), flows.table("recent")]
    flows.advance()
    later = [flows.table("named"), flows.table("recent")]
    recover = "recover", "@", "--at", then, "--yes"
    # The second time, `rewrite.between-stages` leaves two of the three stages rewound.
    for point, passes in [
        *((each, 0) for each in (*REWRITE_POINTS, *REWRITE_CHAIN_POINTS)),
        (*REWRITE_CHAIN_POINTS, 1),
    ]:
        arm(points, point, passes=passes)
        assert -signal.SIGKILL == flows.process(*recover, ROLLFORWARD_FAILPOINTS=str(points)), point
    with pytest.raises(InvariantBroken, match=r"out of step.*run it again"):
        desk.run()
    assert 0 == flows.process(*recover)
    assert earlier == [flows.table("named"), flows.table("recent")]
    desk.run()
    assert later == [flows.table("named"), flows.table("recent")]


def test_a_rewind_is_rejected_if_a_stream_reads_the_table_or_deletions_may_be_compacted(desk, monkeypatch):
    flows = FlowDesk(
        desk, ["recent", "located"], "CREATE STREAM seen AS SELECT u.k, n FROM u JOIN recent r ON u.k = r.k;"
    )
    then = flows.advance(40)
    producer = TransactionalProducer(flows.kafka, desk.name)
    producer.init()
    producer.begin()
    producer.produce(f"{desk.name}_a", key=b'"p"', value=None, partition=0, timestamp_ms=250)
    producer.commit()
    producer.close()
    flows.advance()
    told = desk.cli("recover", "@", "--at", then, "--query", "recent", code=1)
    assert "read the results twice" in told and "drop the downstream queries" in told
    configure(flows.admin, f"{desk.name}_a", {"cleanup.policy": "compact", "min.compaction.lag.ms": str(2**60)})
    assert rewound(desk, "--at", then, "--query", "located", "--dry-run")
    monkeypatch.setattr(query_input, "now_ms", lambda: 2**50)
    told = desk.cli("recover", "@", "--at", then, "--query", "located", code=1)
    assert "deleted rows could come back" in told and "delete.retention.ms" in told


def test_a_clone_can_accept_gaps_in_a_source_table(desk, monkeypatch):
    flows = FlowDesk(desk, ["located"])
    then = flows.advance(40)
    # The commit marker leaves a gap, as compaction would.
    with closing(TransactionalProducer(flows.kafka, desk.name)) as producer:
        producer.init()
        producer.begin()
        producer.produce(f"{desk.name}_a", key=b'"p"', value=None, partition=0, timestamp_ms=250)
        producer.commit()
    flows.advance()
    configure(flows.admin, f"{desk.name}_a", {"cleanup.policy": "compact", "min.compaction.lag.ms": str(2**60)})
    monkeypatch.setattr(query_input, "now_ms", lambda: 2**50)
    clone = ("clone", "@", "--as", f"{desk.name}_copy", "--at", then, "--stopped")
    assert "--accept-compaction" in desk.cli(*clone, code=1)
    desk.cli(*clone, "--accept-compaction")
    desk.run(f"{desk.name}_copy")
    # A clone writes only the rows that change after its batch.
    changed = {(partition, key): value for partition, key, value in flows.records("@_copy-located")}
    original = flows.table("located")
    assert any(changed.values()) and changed == {place: original.get(place) for place in changed}


def test_a_rescaled_clone_finds_the_rows_that_its_topic_lacks(desk):
    flows, copy = FlowDesk(desk, ["recent"]), f"{desk.name}_copy"
    flows.advance(40)
    row = selected(desk, "SELECT * FROM recent;")[0]
    desk.cli("clone", "@", "--as", copy, "--stopped")
    desk.cli("rescale", copy, "--tasks", "3")
    assert [] == flows.records("@_copy-recent")
    assert [row] == flows.query(f"{copy}.recent", "--key", row["K"])
    shutil.rmtree(desk.settings.states / copy)
    desk.cli("query", f"{copy}.recent", "--key", row["K"], code=1)


def test_what_is_read_by_key_equals_the_result_topic(desk):
    flows = FlowDesk(desk, QUERIES)
    then = flows.advance(40)
    earlier = {name: selected(desk, f"SELECT * FROM {name};") for name in TABLES}
    flows.send(70)
    desk.run(keep_servers=True)
    now = {name: selected(desk, f"SELECT * FROM {name};") for name in TABLES}
    app = create_app(desk.settings, TOKEN, query_routes(desk.settings))
    with TestClient(app, headers={"Authorization": f"Bearer {TOKEN}"}) as http:

        def looked_up(name, **given):
            return in_order(http.get(f"/pipelines/{desk.name}/tables/{name}/row", params=given).json())

        for name in TABLES:
            assert now[name] == flows.query(name, "--all") != [], name
            assert earlier[name] == flows.query(name, "--all", "--at", then), name
        for name in ("visits", "closed", "named", "recent"):
            for key in ("p", "t", "absent"):
                wanted = [row for row in now[name] if row["K"] == key]
                assert wanted == flows.query(name, "--key", key) == looked_up(name, key=key), name
                assert wanted == selected(desk, f"SELECT * FROM {name} WHERE k = '{key}';"), name
            wanted = [row for row in earlier[name] if row["K"] == "q"]
            assert wanted == flows.query(name, "--key", "q", "--at", then), name
        assert [row for row in now["best"] if (row["K"], row["PLACE"]) == ("p", 2)] == looked_up("best", key='["p", 2]')
        assert [row for row in now["visits"] if row["K"] in "qr"] == flows.query("visits", "--from", "q", "--to", "r")

        # The open windows of a final result are those that it writes when time moves on.
        opened = flows.query("closed", "--all", "--open-windows")
        key = opened[0]["K"]
        assert [row for row in opened if row["K"] == key] == looked_up("closed", key=key, open_windows=True)
        sessions = flows.query("visits", "--key", key, "--open-windows")
        assert sessions and all(row in now["visits"] for row in sessions)
        assert "is a stream; read it with SELECT" in http.get(f"/pipelines/{desk.name}/tables/pairs/row?key=p").text
    flows.sent = -2
    flows.advance()
    assert in_order([*now["closed"], *opened]) == flows.query("closed", "--all")
    assert "is a stream; read it with SELECT" in desk.cli("query", "pairs", "--all", code=1)
    assert "without that option" in desk.cli("query", "recent", "--all", "--open-windows", code=1)
    # Without the stores, the topic answers.
    shutil.rmtree(desk.settings.states)
    assert selected(desk, "SELECT * FROM recent;") == flows.query("recent", "--key", "end") != []


def test_a_pipeline_with_a_sink_is_cloned_to_new_destinations_and_its_sink_follows_a_rewind(desk, tmp_path):
    desk.settings.sinks["lake"] = f"parquet+file://{tmp_path}/lake"
    options = "WITH (kafka_topic='@_totals', sink='lake', state_ttl='1 DAY')"
    flows = FlowDesk(desk, [], f"CREATE TABLE t {options} AS SELECT k, SUM(v) AS n FROM s GROUP BY k;")

    def sink(table):
        return {row["k"]: row["n"] for row in pq.read_table(tmp_path / "lake" / table).to_pylist()}

    then, earlier, topics = flows.advance(40), sink("t"), flows.admin.topics()
    told = json.loads(desk.cli("clone", "@", "--as", "@_c", "--json", code=1))["error"]["hint"]
    assert f"--destination {desk.name}_totals=" in told and "--destination lake.t=" in told
    assert (None, topics) == (desk.registry.find(f"{desk.name}_c"), flows.admin.topics())
    new = ("--destination", "@_totals=@_totals2", "--destination", "lake.t=lake.t2")
    for _repeated in range(2):
        desk.cli("clone", "@", "--as", "@_c", "--stopped", *new)
    before = Counter(flows.records("@_totals"))
    flows.send(60)
    desk.run(f"{desk.name}_c")
    assert (earlier, before) == (sink("t"), Counter(flows.records("@_totals")))
    desk.run()
    assert Counter(flows.records("@_totals2")) == Counter(flows.records("@_totals")) - before
    assert sink("t2") == {key: n for key, n in sink("t").items() if earlier.get(key) != n} != {}
    rewound(desk, "--at", then)
    desk.run(only="t_sink")
    assert earlier == sink("t")


def test_a_rewind_cannot_go_forward_to_a_batch_that_only_closed_windows(desk):
    flows = FlowDesk(desk, ["closed"])
    flows.advance()
    final = flows.table("closed")
    # Batch 0 reads the input, and batch 1 closes the windows of the task that has not seen its end.
    assert rewound(desk, "--to-batch", 0)["closed"]["corrected"] > 0
    assert "has not caught up" in desk.cli("recover", "@", "--to-batch", 1, code=1)
    desk.run()
    assert final == flows.table("closed")
