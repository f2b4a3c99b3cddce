"""A Python, a pandas and an Arrow UDF."""

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import functions as F
from shop import orders, save


@F.udf("string")
def initial(user):
    return user and user[0].upper()


@F.pandas_udf("double")
def pounds(kilograms: pd.Series) -> pd.Series:
    return kilograms * 2.2


@F.arrow_udf("int")
def twice(numbers: pa.Array) -> pa.Array:
    return pc.add(numbers, numbers)


result = orders().select("id", initial("user"), pounds("weight"), twice("qty")).where(initial("user") != "B")
result.writeStream.foreachBatch(save).start().awaitTermination()
