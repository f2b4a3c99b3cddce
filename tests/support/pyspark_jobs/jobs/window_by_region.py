"""A UDF and a static join between the watermark and the window."""

from pyspark.sql import functions as F
from shop import orders, regions, save

rows = (
    orders().withWatermark("ts", "2 minutes").join(regions(), "shop").withColumn("region", F.udf(str.upper)("region"))
)
result = rows.groupBy(F.window("ts", "5 minutes"), "region").agg(F.udf(lambda n: f"{n} items")(F.sum("qty")))
result.writeStream.foreachBatch(save).start().awaitTermination()
