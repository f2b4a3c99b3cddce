"""SQL with a common table expression and a subquery over temporary views."""

from shop import orders, regions, save, spark

orders().createOrReplaceTempView("orders")
regions().createOrReplaceTempView("regions")
result = spark.sql("""
    WITH priced AS (SELECT id, shop, nullif(qty, 1) * amount AS total FROM orders WHERE qty BETWEEN 1 AND 4)
    SELECT id, CASE WHEN total > 50 THEN 'large' ELSE 'small' END AS size FROM priced
    WHERE shop IN (SELECT shop FROM regions WHERE region = 'north')
""")
result.writeStream.foreachBatch(save).start().awaitTermination()
