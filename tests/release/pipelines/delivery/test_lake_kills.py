"""A deployed script that copies Kafka to Parquet and Delta: kills, a lost disk, a backfill, and the return to Spark."""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from ops.actions.backfill import backfill, periods_of
from ops.demo.job import committed_rows
from pipelines.plan.backfills import BackfillOptions
from pipelines.plan.periods import DAY_MS
from pipelines.scripts.deployment.variables import script_folder
from statestore.failpoints import arm, is_armed
from tests.support.delivery.jobs import Job
from tests.support.pipeline import PipelineUnderTest

pytestmark = pytest.mark.full
COPY = """
numbers = numbers.where("n <> 2") if os.path.exists("fixed") else numbers
rows = numbers.selectExpr("n", "timestamp_seconds(86400 * (1 + n % 2) + n) AS ts", "int(n % 2) AS odd")
for kind in ("parquet", "delta"):
    writer = rows.writeStream.queryName(kind).option("checkpointLocation", f"{lake}/checkpoints/{kind}")
    if os.environ.get("ON_SPARK"):
        writer.trigger(availableNow=True)
    query = writer.start(f"{lake}/{kind}", kind, partitionBy="odd" if kind == "delta" else None)
    if os.environ.get("ON_SPARK"):
        query.awaitTermination()
if spark.streams.active:
    spark.streams.awaitAnyTermination()
"""


def test_no_row_is_lost_or_repeated(settings, unique, tmp_path, points):
    no_database = SimpleNamespace(jdbc={"url": ""})
    with closing(Job(settings, unique, tmp_path, no_database, COPY)) as job:

        def stored():
            return [sorted(row["n"] for row in committed_rows(job.lake / "parquet")), job.in_delta("delta")]

        def is_delivered():
            ends = [sum(end for _, end in row.offsets.values()) for row in job.registry.newest_batches(unique)]
            # Each transaction adds a marker to both partitions.
            return ends == [job.sent * 3 // 2] * 2

        def send_and_die(point):
            arm(points, point)
            job.send_more()
            driver.process.wait(200)
            assert not is_armed(points, point), driver.tail()
            driver.await_no_orphans()

        assert 2 == job.deploy("--time-column", "ts").stdout.count("runs on    Rollforward")
        driver = PipelineUnderTest(job.settings, unique, None, {"ROLLFORWARD_FAILPOINTS": str(points)})
        with closing(driver), ThreadPoolExecutor() as pool:
            driver.start()
            send_and_die("lake.in-upload")
            driver.await_("the replay", is_delivered)
            send_and_die("lake.checkpoint-delivered")
            shutil.rmtree(job.settings.states)
            # As on another machine, which has never seen the checkpoints.
            shutil.rmtree(job.lake / "checkpoints")
            for record in script_folder(job.settings.home, unique).glob("checkpoint-*"):
                record.unlink()
            (job.folder / "fixed").touch()
            job.send_more()
            driver.await_("the replay and the next batch", is_delivered)
            assert [list(range(job.sent))] * 2 == stored()
            assert "using Spark's writer" not in driver.log.read_text()

            for query in ("parquet", "delta"):
                (plan,) = periods_of(job.registry, unique, query, BackfillOptions())
                asked = {"from_ms": DAY_MS, "to_ms": 2 * DAY_MS, "dry_run": False, "options": BackfillOptions()}
                result = pool.submit(backfill, job.registry, unique, plan, **asked, timeout_s=200, await_driver=True)
                driver.await_("the backfill", result.done)
                assert 1 == result.result().counts["removed"]
            assert 0 == driver.stop()

        job.send_more()
        command, environment = job.on_stock_spark()
        subprocess.run(command, env={**environment, "ON_SPARK": "1"}, cwd=job.folder, check=True, timeout=300)
        assert [[n for n in range(job.sent) if n != 2]] * 2 == stored()
