"""Stock Spark with the best settings that we know for a lakehouse job on two cores."""

from tests.benchmarks.systems.spark import Spark

TUNING = {
    "spark.sql.shuffle.partitions": "2",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.sql.streaming.pollingDelay": "100ms",
}


class TunedSpark(Spark):
    """For a script that sets none of these properties itself."""

    name = "spark-tuned"

    def conf(self) -> dict[str, str]:
        return TUNING | super().conf()
