"""Runs one script on Rollforward or on stock Spark, and ends it with SIGKILL."""

import os
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil

from ops.machine.environment import driver_environment, script_jars
from tests.support.databases import MARIADB_DRIVER, PASSWORD, POSTGRES_DRIVER
from tests.support.delivery.delta_reader import read_delta
from tests.support.scripts import ScriptWorld
from tests.support.sinks import DELTA
from tests.support.waiting import await_

PACKAGES = [DELTA, POSTGRES_DRIVER, MARIADB_DRIVER]
PREAMBLE = """
import os
from pyspark.sql import SparkSession

spark = (SparkSession.builder.config("spark.jars.packages", os.environ["PACKAGES"])
    .config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    .config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    .config("spark.databricks.delta.snapshotPartitions", 1).config("spark.sql.shuffle.partitions", 2).getOrCreate())
brokers, topic, lake = os.environ["BROKERS"], os.environ["TOPIC"], os.environ["LAKE"]
numbers = (spark.readStream.format("kafka").option("kafka.bootstrap.servers", brokers)
    .option("subscribe", topic).option("startingOffsets", "earliest").load().selectExpr("bigint(string(value)) AS n"))
login = {"user": "postgres", "password": os.environ["DB_PASSWORD"], "driver": "org.postgresql.Driver"}

def start(name, frame, save):
    frame.writeStream.queryName(name).foreachBatch(save).option("checkpointLocation", f"{lake}/checkpoints/{name}").start()
"""


class Job(ScriptWorld):
    """`script` follows `PREAMBLE`. A query with `dropDuplicates` runs on our engine, and any other on Spark as written."""

    def __init__(self, settings, name, folder, postgres, script):
        settings.home.mkdir(exist_ok=True)
        super().__init__(settings, name, folder / "project")
        self.postgres, self.sent, self.lake, self.log = postgres, 0, folder / "lake", folder / "job.log"
        self.variables |= {"DB_URL": postgres.jdbc["url"], "DB_PASSWORD": PASSWORD, "LAKE": str(self.lake)}
        self.variables["PACKAGES"] = ",".join(PACKAGES)
        self.log.touch()
        self.write("job.py", PREAMBLE + script)

    def send_more(self):
        self.send(*map(str, range(self.sent, self.sent + 4)))
        self.sent += 4

    def printed(self, text):
        return self.log.read_text().count(text)

    def in_postgres(self, query):
        return [n for (n,) in self.postgres.sql(f"SELECT n FROM {self.name}_{query} ORDER BY n")]

    def in_delta(self, query):
        return sorted(read_delta(self.lake / query)["n"].to_pylist())

    def on_rollforward(self):
        """Deploys the script. Gives the arguments of `running`."""
        self.deploy()
        return self.driver()

    def driver(self, **variables):
        return [sys.executable, "-m", "ops.cli.main", "run", self.name], driver_environment(self.settings) | variables

    def on_stock_spark(self):
        jars = ",".join(map(str, script_jars(PACKAGES)))
        options = "--master local[2] --conf spark.ui.enabled=false --driver-java-options -XX:TieredStopAtLevel=1"
        environment = {**os.environ, **self.variables, "PACKAGES": "", "JAVA_HOME": str(self.settings.java_home)}
        environment |= {"PYSPARK_SUBMIT_ARGS": f"{options} --jars {jars} pyspark-shell", "SPARK_LOCAL_IP": "127.0.0.1"}
        return [sys.executable, "job.py"], environment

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
