"""Column names with dots, spaces and repeats, and types that Arrow treats differently."""

from pyspark.sql import functions as F
from shop import orders, save

rows = orders().select(
    F.col("id").alias("a.b"),
    F.col("shop").alias("a `b`", metadata={"comment": "where"}),
    F.struct(F.col("qty").alias("x"), F.to_date("ts").alias("x y")).alias("s"),
    F.create_map(F.lit("at"), "ts").alias("m"),
    (F.col("ts") - F.lit("2026-01-01").cast("timestamp")).alias("age"),
    F.lit(None).alias("nothing"),
)
result = rows.dropDuplicates(["a.b"]).select("*", "age")
result.writeStream.foreachBatch(save).start().awaitTermination()
