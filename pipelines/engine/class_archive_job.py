"""The training run that writes the JVM's class data sharing archive: it runs a small batch, then exits cleanly.

Run it as `python -m pipelines.engine.class_archive_job FILE`. It needs no Kafka. Settings come from the
environment, where `class_archive` may name the base archive that FILE extends.
"""

import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
from pyspark.sql import SparkSession

from pipelines.config.settings import Settings, load_settings
from pipelines.engine.attempt import ServerAttempts
from pipelines.engine.batch_input import Batch
from pipelines.engine.record_size import ANY
from pipelines.engine.runners import program_of
from pipelines.engine.spark_job import SparkJob
from pipelines.engine.state_access import StateAccess
from pipelines.formats.records import GivenRecords
from pipelines.plan.stage import stage_of
from pipelines.sources.parts import InMemoryPart, SourcePart
from pipelines.spark.jvm import launched_process
from pipelines.spark.session import start_session
from pipelines.sql import parse_pipeline
from statestore.config import KafkaConfig

_TIMEOUT_S = 180.0
_SQL = """
CREATE STREAM training (name VARCHAR, amount BIGINT, price DOUBLE) WITH (kafka_topic='training', value_format='json');
CREATE TABLE trained AS SELECT name, COUNT(*) AS n, SUM(amount) AS total, AVG(price) AS mean
  FROM training WHERE REGEXP_REPLACE(name, 'a+', 'b') <> '' GROUP BY name HAVING COUNT(*) > 0 EMIT CHANGES;
CREATE TABLE updated AS SELECT name, COUNT(*) AS n, MAX(amount) AS most FROM training GROUP BY name EMIT CHANGES;
"""


class _Committed(ServerAttempts):
    """Stub attempts that report the batch as already committed, so that no store server is needed."""

    def open(self, task: int, attempt: int, part: int, parts: int) -> Any:
        return nullcontext(
            SimpleNamespace(is_committed=True, notes={}, stream_time_ms=-1, results=ANY, close=lambda *_: None)
        )


def train(session: SparkSession) -> None:
    """Plan and run a small batch of each query as a driver does: one with a Spark segment, and one without."""
    values = [b'{"name":"a","amount":1,"price":2.5}'] * 8
    given = GivenRecords(0, pa.nulls(8, pa.binary()), pa.array(values), pa.array(range(8)), pa.array([0] * 8))
    batch = Batch(("training",), (SourcePart(0, 0, InMemoryPart((given,))),))
    for query in parse_pipeline(_SQL, pipeline="training", default_tasks=4).queries:
        job = SparkJob(program_of(stage_of(query)), query.tasks, "")
        job.run(session, batch, _Committed(StateAccess(query.name, 0, 0, ()), KafkaConfig(""), trial=True))


def training_settings() -> Settings:
    """Those whose JVM writes the archive that the arguments name."""
    options = f"-XX:ArchiveClassesAtExit={sys.argv[1]}"
    return load_settings().model_copy(update={"spark_conf": {"spark.driver.extraJavaOptions": options}})


def end(session: SparkSession) -> None:
    """Let the JVM write the archive."""
    jvm = launched_process()
    session.stop()
    # The JVM exits when its standard input closes, and writes the archive as it exits.
    assert jvm.stdin is not None
    jvm.stdin.close()
    jvm.wait(_TIMEOUT_S)


def main() -> None:
    """Entry point."""
    session = start_session(training_settings(), "class archive", Path(sys.argv[1]).parent)
    train(session)
    end(session)


if __name__ == "__main__":
    main()
