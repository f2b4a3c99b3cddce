"""Every script in `jobs` gives the same results, trigger by trigger, on our engine as under Structured Streaming."""

import pytest
from pyspark.sql import functions as F

from tests.support.differential.session import mostly_full
from tests.support.pyspark_jobs.oracle import JOBS, crowded_batches, on_our_engine, on_spark, order, shop_batches

# A processor is called once per key and batch, so its rows can depend on how a trigger is split.
UNSPLIT = {"group_state", "processor_rows", "processor_timers"}
NAMES = sorted(path.stem for path in JOBS.glob("*.py") if path.stem != "shop")
# The main kinds of operator.
USUAL = (
    "deduplicate_within_watermark",
    "group_state",
    "join_full_outer",
    "python_udfs",
    "sessions_append",
    "sliding_append",
)


@pytest.mark.parametrize("name", mostly_full(NAMES, *USUAL))
def test_results_agree_with_structured_streaming(script_spark, tmp_path, name):
    script = JOBS / f"{name}.py"
    batches = crowded_batches() if name.startswith(("join_", "sessions_")) else shop_batches()
    expected, is_ordered = on_spark(script_spark, script, batches, tmp_path)
    actual = on_our_engine(script_spark, script, batches, parts=1 if name in UNSPLIT else 2)
    assert any(expected)
    if not is_ordered:
        expected, actual = ([[sorted(rows) for rows in some] for some in each] for each in (expected, actual))
    assert expected == actual


NULL_KEYS = """
from pyspark.sql import functions as F
from shop import orders, save

sold, returned = (orders(topic).withWatermark("ts", "1 minute").alias(topic[0]) for topic in ("orders", "returns"))
on = F.expr("{} AND r.ts BETWEEN o.ts AND o.ts + INTERVAL 1 MINUTE")
sold.join(returned, on, "{}").select("o.id", "r.id").writeStream.foreachBatch(save).start()
"""


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("kind", "condition"), [("full", "o.shop = r.shop"), ("inner", "nullif(o.shop, '') = nullif(r.shop, '')")]
)
def test_null_equals_null_only_in_spark_s_streaming_join(script_spark, tmp_path, kind, condition):
    """Its state store compares keys as bytes. Null keys get there unless the optimizer has inferred a filter for them."""
    script = tmp_path / "job.py"
    script.write_text(NULL_KEYS.format(condition, kind))
    rows = [(1, "orders", None), (2, "returns", None), (3, "orders", "oslo"), (4, "returns", "oslo")]
    batches = [[order(number, 0, topic, shop=shop) for number, topic, shop in rows]]
    ((theirs,),), _ = on_spark(script_spark, script, batches, tmp_path)
    assert sorted(theirs) == ["[1, 2]", "[3, 4]"]
    assert on_our_engine(script_spark, script, batches) == [[["[3, 4]"]]]
    static = script_spark.createDataFrame(rows, "id long, topic string, shop string")
    sold, returned = (static.where(f"topic = '{topic}'").alias(topic[0]) for topic in ("orders", "returns"))
    pairs = sold.join(returned, F.expr(condition), kind).select("o.id", "r.id").collect()
    assert [pair for pair in map(tuple, pairs) if None not in pair] == [(3, 4)]
