"""GROUP BY with HAVING and ROLLUP in SQL."""

from shop import orders, save, spark

orders().createOrReplaceTempView("orders")
result = spark.sql(
    "SELECT shop, qty > 2 AS bulk, count(*) AS n FROM orders GROUP BY ROLLUP(shop, qty > 2) HAVING sum(qty) > 5"
)
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
