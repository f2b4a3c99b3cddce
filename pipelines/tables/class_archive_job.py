"""The training run of the class data sharing archive for scripts with Delta: it streams a row through three tables.

Run it as `python -m pipelines.tables.class_archive_job FILE JAR...`, like the engine's, whose batch it runs too.
"""

import sys
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from pipelines.engine import class_archive_job
from pipelines.spark.jvm import SQL_OPTIONS
from pipelines.spark.script_session import script_conf

_OPTIONS = {
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.shuffle.partitions": "2",
    "spark.databricks.delta.properties.defaults.checkpointInterval": "2",
}
_COLUMNS = "name STRING, amount BIGINT"


def train(session: SparkSession, folder: Path) -> None:
    """Append, deduplicate and merge, as the layers of a lakehouse do."""
    raw, distinct, totals = (str(folder / name) for name in ("raw", "distinct", "totals"))
    for table in (raw, distinct, totals):
        session.sql(f"CREATE TABLE IF NOT EXISTS delta.`{table}` ({_COLUMNS}) USING delta")

    def merge(batch: DataFrame, _batch_id: int) -> None:
        batch.groupBy("name").agg(F.sum("amount").alias("amount")).createOrReplaceTempView("sums")
        batch.sparkSession.sql(
            f"MERGE INTO delta.`{totals}` t USING sums s ON t.name = s.name "
            "WHEN MATCHED THEN UPDATE SET amount = t.amount + s.amount WHEN NOT MATCHED THEN INSERT *"
        )

    # The second round updates a row, and writes Delta's checkpoints.
    for amount in (1, 2):
        record = F.from_json(F.lit(f'{{"name": "a", "amount": {amount}}}'), _COLUMNS)
        session.range(1).select(record.alias("row")).select("row.*").write.save(raw, "delta", "append")
        rows = session.readStream.load(raw, "delta").dropDuplicates().where("amount > 0")
        writers = {
            "distinct": rows.writeStream.format("delta").option("path", distinct),
            "totals": session.readStream.load(distinct, "delta").writeStream.foreachBatch(merge),
        }
        for name, writer in writers.items():
            checkpoint = str(folder / "checkpoints" / name)
            writer.trigger(availableNow=True).start(checkpointLocation=checkpoint).awaitTermination()
    session.read.load(totals, "delta").collect()


def main() -> None:
    """Entry point."""
    target = Path(sys.argv[1])
    conf = script_conf(class_archive_job.training_settings(), target.parent, sys.argv[2:], _OPTIONS)
    session = SparkSession.builder.config(conf=conf).getOrCreate()
    train(session, target.parent / "lake")
    for name, value in SQL_OPTIONS.items():
        session.conf.set(name, value)
    class_archive_job.train(session)
    class_archive_job.end(session)


if __name__ == "__main__":
    main()
