"""A Python table function, variants, an anti join, and a union of a stream with itself."""

from pyspark.sql import functions as F
from shop import records, regions, save, spark


@F.udtf(returnType="letter string")
class Letters:
    def eval(self, word):
        yield from ((letter,) for letter in word or "")


spark.udtf.register("letters", Letters)
parsed = records().select(F.try_parse_json(F.col("value").cast("string")).alias("v"))
shops = parsed.select(F.variant_get("v", "$.shop", "string").alias("shop"))
shops.join(regions(), "shop", "left_anti").union(shops.where("shop = 'rome'")).createOrReplaceTempView("shops")
result = spark.sql("SELECT letter, count(*) FROM shops, LATERAL letters(shop) GROUP BY letter")
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
