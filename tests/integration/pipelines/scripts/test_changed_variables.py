"""A restart computes an undelivered trigger again if the script builds another query."""

from contextlib import closing, nullcontext
from datetime import UTC, datetime
from uuid import UUID

import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import functions as F

from pipelines.metastore.embedded import execute
from pipelines.metastore.pipeline_body import stages_of
from pipelines.metastore.statement import Job, deploy_job
from pipelines.scripts.compiler.catalyst.fingerprint import query_fingerprint
from tests.support.script_driver import ScriptPipeline


@pytest.mark.prerelease
def test_each_change_reaches_the_undelivered_row(settings, unique, script_spark, monkeypatch):
    seen = []

    def run(expression, *, fails):
        def save(frame, batch_id):
            seen.append((batch_id, [row.card for row in frame.collect()]))
            if fails:
                raise ValueError("the sink fails")

        with pipeline.driver():
            cards = pipeline.read(script_spark).dropDuplicates().selectExpr(f"{expression} AS card")
            query = cards.writeStream.foreachBatch(save).trigger(availableNow=True).start(queryName="cards")
            assert query.awaitTermination(120)

    with closing(ScriptPipeline(settings, unique, variables=("MASK",))) as pipeline:
        pipeline.send("111111")
        run("id", fails=False)
        pipeline.send("111111", "123456")
        for expression, expected in (("right(id, 6)", "123456"), ("right(id, 2)", "56")):
            with pytest.raises(StreamingQueryException, match="the sink fails"):
                run(expression, fails=True)
            assert (1, [expected]) == seen[-1]
        # Only the variable shows that the function has changed.
        for mask in ("##", "****"):
            monkeypatch.setenv("MASK", mask)
            script_spark.udf.register("masked", lambda card, mask=mask: mask + card[-2:])
            with pytest.raises(StreamingQueryException, match="the sink fails") if mask == "##" else nullcontext():
                run("masked(id)", fails=mask == "##")
            assert (1, [f"{mask}56"]) == seen[-1]


@pytest.mark.prerelease
def test_a_replacement_that_changes_nothing_repeats_no_append(settings, unique, script_spark, tmp_path):
    def run(*, fails):
        def save(frame, _batch_id):
            frame.write.mode("append").parquet(str(tmp_path / "rows"))
            if fails:
                raise ValueError("the function fails after its append")

        with pipeline.driver():
            rows = pipeline.read(script_spark).dropDuplicates().withColumn("loaded", F.lit(datetime.now(UTC)))
            query = rows.writeStream.foreachBatch(save).trigger(availableNow=True).start(queryName="rows")
            assert query.awaitTermination(120)

    with closing(ScriptPipeline(settings, unique)) as pipeline:
        pipeline.send(*"abcde")
        with pytest.raises(StreamingQueryException, match="after its append"):
            run(fails=True)
        row = pipeline.registry.pipeline(unique)
        job = Job(row.script, tuple(stages_of(row.queries)), is_changed=True)
        assert execute(deploy_job(unique, job, replaces=True), settings).changed
        run(fails=False)
    assert 5 == script_spark.read.parquet(str(tmp_path / "rows")).count()


def test_a_literal_is_a_change_but_ids_seeds_and_the_order_of_a_set_are_not(script_spark):
    def fingerprint(started, wanted):
        rows = script_spark.readStream.format("rate").load().withWatermark("timestamp", "1 minute")
        rows = rows.withColumn("j", F.from_json(F.udf(str)("value"), "a array<int>"))
        rows = rows.select("*", F.explode(F.transform("j.a", lambda a: a + 1)), F.rand(), F.expr("uuid()"))
        rows = rows.join(script_spark.range(3), F.col("id") == F.col("value")).dropDuplicates(["value", "timestamp"])
        counts = (
            rows.where(F.col("value").isin(*wanted)).groupBy(F.window("timestamp", "1 minute", "30 seconds")).count()
        )
        return query_fingerprint(counts.withColumns({"run": F.lit(started), "at": F.current_timestamp()}))

    assert fingerprint("monday", [1, 2]) == fingerprint("monday", [2, 1]) != fingerprint("tuesday", [1, 2])


def test_a_start_time_or_a_runs_id_is_a_change_only_if_a_variable_holds_it(script_spark, monkeypatch):
    rows = script_spark.readStream.format("rate").load()

    def fingerprint(*values):
        return query_fingerprint(rows.withColumns({f"c{at}": F.lit(each) for at, each in enumerate(values)}))

    def of_run(seconds):
        now = datetime.fromtimestamp(seconds, UTC)
        texts = (now.isoformat(), f"run_{now:%Y%m%d_%H%M%S}", f"{now:%d.%m.%Y}", str(UUID(int=int(seconds) << 96)))
        return fingerprint(now, now.date(), seconds, int(seconds), int(seconds * 1000), *texts)

    assert of_run(1_800_000_000.0) == of_run(1_800_123_456.789)
    assert 4 == len({fingerprint(each) for each in (100, 1000, 0.5, "")})
    monkeypatch.setenv("SHOP_CUTOFF", "2026-01-01")
    before = fingerprint("2026-01-01")
    monkeypatch.setenv("SHOP_CUTOFF", "2026-02-01")
    assert before != fingerprint("2026-02-01")
