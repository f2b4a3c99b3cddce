"""mapInPandas, then mapInArrow."""

from shop import orders, save


def with_minute(frames):
    for frame in frames:
        yield frame.dropna().assign(minute=lambda rows: rows.ts.dt.minute)[["id", "minute"]]


def even(batches):
    for rows in batches:
        yield rows.filter([number % 2 == 0 for number in rows["id"].to_pylist()])


result = (
    orders().select("id", "ts").mapInPandas(with_minute, "id long, minute int").mapInArrow(even, "id long, minute int")
)
result.writeStream.foreachBatch(save).start().awaitTermination()
