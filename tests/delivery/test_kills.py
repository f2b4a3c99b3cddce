"""An unchanged script that appends to PostgreSQL and Delta in one callback, and SIGKILL at random moments."""

import operator
import os
import random
import subprocess
import sys
import time
from contextlib import closing, contextmanager, suppress

import psutil
import pytest
from deltalake import DeltaTable

from ops.dagster.catalogue import pipeline_assets
from ops.dagster.deployed import read_deployed
from ops.environment import driver_environment, script_jars
from tests.support.databases import PASSWORD, POSTGRES_DRIVER
from tests.support.scripts import ScriptWorld
from tests.support.sinks import DELTA
from tests.support.waiting import await_

pytestmark = [pytest.mark.full, pytest.mark.timeout(3600)]
# "stateful" runs on our engine, and "stateless" on Spark as written.
QUERIES = ("stateful", "stateless")
ROWS_PER_RUN = 12
SCRIPT = """
import os
from pyspark.sql import SparkSession

spark = (SparkSession.builder.config("spark.jars.packages", os.environ["PACKAGES"])
    .config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    .config("spark.databricks.delta.snapshotPartitions", 1).config("spark.sql.shuffle.partitions", 2).getOrCreate())
numbers = (spark.readStream.format("kafka").option("kafka.bootstrap.servers", os.environ["BROKERS"])
    .option("subscribe", os.environ["TOPIC"]).option("startingOffsets", "earliest").option("maxOffsetsPerTrigger", 12)
    .load().selectExpr("bigint(string(value)) AS n"))
login = {"user": "postgres", "password": os.environ["DB_PASSWORD"], "driver": "org.postgresql.Driver"}

def start(name, frame):
    def save(batch, batch_id):
        batch.write.jdbc(os.environ["DB_URL"], os.environ["TOPIC"] + "_" + name, "append", login)
        print("in PostgreSQL:", name, flush=True)
        batch.write.format("delta").mode("append").save(os.environ["LAKE"] + "/" + name)

    checkpoint = os.environ["LAKE"] + "/checkpoints/" + name
    frame.writeStream.queryName(name).foreachBatch(save).option("checkpointLocation", checkpoint).start()

start("stateful", numbers.dropDuplicates())
start("stateless", numbers)
spark.streams.awaitAnyTermination()
"""


class Job(ScriptWorld):
    def __init__(self, settings, name, folder, postgres):
        super().__init__(settings, name, folder)
        self.postgres, self.sent = postgres, 0
        self.variables |= {"DB_URL": postgres.jdbc["url"], "DB_PASSWORD": PASSWORD, "LAKE": str(folder.parent / "lake")}
        self.variables["PACKAGES"] = f"{DELTA},{POSTGRES_DRIVER}"
        self.log = folder.parent / "job.log"
        self.write("job.py", SCRIPT)
        for query in QUERIES:
            postgres.sql(f"CREATE TABLE {name}_{query} (n bigint)")

    def in_postgres(self, query):
        return [n for (n,) in self.postgres.sql(f"SELECT n FROM {self.name}_{query} ORDER BY n")]

    def in_delta(self, query):
        return sorted(
            DeltaTable(f"{self.variables['LAKE']}/{query}").to_pyarrow_table(engine="datafusion")["n"].to_pylist()
        )

    @contextmanager
    def running(self, command, environment):
        """Gives a function that waits for a condition. Ends by killing the process and all its children."""
        with self.log.open("ab") as log:
            process = subprocess.Popen(command, env=environment, cwd=self.folder, stdout=log, stderr=log)

        def tail():
            return self.log.read_text()[-6000:]

        def wait(what, condition):
            await_(what, lambda: condition() or process.poll() is not None, 400, tail=tail)
            assert process.poll() is None, tail()

        try:
            yield wait
        finally:
            with suppress(psutil.NoSuchProcess):
                for each in [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        each.kill()
            process.wait()

    def kill_often(self, kills, command, environment):
        """The first kill falls between a callback's two writes. Later ones come a random time after such a moment."""
        chance = random.Random(kills)

        def calls():
            return [self.log.read_text().count(f"in PostgreSQL: {query}") for query in QUERIES]

        self.log.touch()
        for kill in range(kills):
            self.send(*map(str, range(self.sent, self.sent + ROWS_PER_RUN)))
            self.sent += ROWS_PER_RUN
            before = calls()
            with self.running(command, environment) as wait:
                wait("both callbacks have written", lambda before=before: all(map(operator.gt, calls(), before)))
                time.sleep(chance.uniform(0, min(2 * kill, 20)))


@pytest.fixture
def job(settings, unique, tmp_path, postgres):
    settings.home.mkdir(exist_ok=True)
    with closing(Job(settings, unique, tmp_path / "project", postgres)) as found:
        yield found


KILLS = pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.slow)])


@KILLS
def test_postgres_and_delta_are_exact_after_random_kills(job, kills):
    job.deploy()
    job.kill_often(kills, [sys.executable, "-m", "ops.cli.main", "run", job.name], driver_environment(job.settings))
    ended = job.run_until_end()
    for query in QUERIES:
        assert list(range(job.sent)) == job.in_postgres(query) == job.in_delta(query), query
    assert [] == job.postgres.sql("SELECT tablename FROM pg_tables WHERE tablename LIKE 'rollforward_stage%'")
    assets = pipeline_assets(read_deployed(job.settings)[0])
    targets = [
        (next(iter(each.deps)).asset_key.path[-1], each.metadata["guarantee"])
        for each in assets
        if "target" in each.metadata
    ]
    assert sorted((query, "exactly-once") for query in QUERIES * 2) == sorted(targets)
    assert PASSWORD not in job.log.read_text() + ended.stdout + ended.stderr


@KILLS
def test_the_same_kills_leave_duplicates_on_stock_spark(job, kills):
    jars = ",".join(map(str, script_jars([DELTA, POSTGRES_DRIVER])))
    options = "--master local[2] --conf spark.ui.enabled=false --driver-java-options -XX:TieredStopAtLevel=1"
    environment = {**os.environ, **job.variables, "PACKAGES": "", "JAVA_HOME": str(job.settings.java_home)}
    environment |= {"PYSPARK_SUBMIT_ARGS": f"{options} --jars {jars} pyspark-shell", "SPARK_LOCAL_IP": "127.0.0.1"}
    job.kill_often(kills, [sys.executable, "job.py"], environment)
    assert any(len(rows) > len(set(rows)) for rows in map(job.in_postgres, QUERIES))
