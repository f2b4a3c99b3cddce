"""One row per tag."""

from pyspark.sql import functions as F
from shop import orders

result = orders().select("id", F.posexplode_outer("tags")).repartition(5).coalesce(2)
result.writeStream.format("parquet").option("path", "out").start().awaitTermination()
