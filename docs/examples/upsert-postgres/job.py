import os
from contextlib import closing

import psycopg2
from psycopg2.extras import execute_values
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

UPSERT = """
    INSERT INTO stock_levels (warehouse, item, units) VALUES %s
    ON CONFLICT (warehouse, item) DO UPDATE SET units = excluded.units
"""


def upsert(batch, batch_id):
    rows = batch.select("warehouse", "item", "units").collect()
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as connection, connection.cursor() as cursor:
        execute_values(cursor, UPSERT, rows)
        connection.commit()


spark = SparkSession.builder.getOrCreate()
kafka = {"kafka.bootstrap.servers": os.environ["BROKER"]}

moves = (
    spark.readStream.format("kafka")
    .options(**kafka, subscribe="stock-moves", startingOffsets="earliest")
    .load()
    .select(F.from_json(F.col("value").cast("string"), "warehouse STRING, item STRING, units BIGINT").alias("move"))
    .select("move.*")
)
levels = moves.groupBy("warehouse", "item").agg(F.sum("units").alias("units"))
levels.writeStream.queryName("levels").outputMode("update").foreachBatch(upsert).start().awaitTermination()
