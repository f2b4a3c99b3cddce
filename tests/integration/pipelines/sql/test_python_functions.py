"""Python functions in SQL, registered by an installed package."""

import os
import sys
from pathlib import Path

import pyarrow as pa
import pytest

from pipelines import udf
from pipelines.engine.segments import expression_segment
from pipelines.operators.base import BatchTime
from pipelines.plan import query_from_json, query_to_json
from pipelines.sql import SqlError, parse_pipeline

MODULE = """
from pipelines.udf import sql_function

@sql_function(["BIGINT"], "BIGINT", deterministic=True)
def share(n):
    return 100 // n if n != 7 else 0.5

@sql_function(["MAP<STRING, INT>"], "ARRAY<STRING>")
def names(entries):
    return sorted(entries or ())

@sql_function([], "TEXT")
def mistyped():
    return ""
"""
STREAM = "CREATE STREAM s (n INT, m MAP<STRING, INT>) WITH (kafka_topic='in', value_format='json');"


@pytest.fixture(autouse=True)
def installed(tmp_path, monkeypatch):
    """Gives the folder of an installed package."""
    (tmp_path / "shop_functions.py").write_text(MODULE)
    info = tmp_path / "shop_functions-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: shop-functions\nVersion: 1\n")
    entries = "".join(f"{name} = shop_functions:{name}\n" for name in ("share", "names", "mistyped", "absent"))
    (info / "entry_points.txt").write_text(f"[{udf.ENTRY_POINTS}]\n{entries}")
    monkeypatch.syspath_prepend(tmp_path)
    udf.registered.cache_clear()
    yield tmp_path
    udf.registered.cache_clear()
    sys.modules.pop("shop_functions", None)


def planned(statement):
    (query,) = parse_pipeline(f"{STREAM} {statement};", pipeline="p").queries
    return query_from_json(query_to_json(query))


def test_an_exception_stays_with_its_row_and_keeps_its_traceback(spark, installed, monkeypatch):
    path = os.pathsep.join([str(installed), str(Path(udf.__file__).parents[1])])
    monkeypatch.setitem(spark.sparkContext.environment, "PYTHONPATH", path)
    query = planned(
        "CREATE STREAM o AS SELECT INITCAP(CAST(share(n) AS STRING)) AS a, names(m) AS b, "
        "CASE WHEN n <> 5 THEN share(n - 5) END AS c FROM s WHERE share(n + 1) <> 50"
    )
    maps = pa.array([[("y", 1), ("x", 2)], *[None] * 4], pa.map_(pa.string(), pa.int32()))
    rows = pa.table({"N": pa.array([5, 0, -1, 1, 7], pa.int32()), "M": maps})
    segment = expression_segment(rows.schema, query.outputs, where=query.where)
    assert segment.label == "Spark: Arrow has no kernel for SHARE"
    good, *bad = segment.function(spark.createDataFrame(rows).coalesce(1), BatchTime()).toArrow().to_pylist()
    assert good == {"A": "20", "B": ["x", "y"], "C": None, "__error": None}
    in_column, in_filter, mistyped = (row["__error"] for row in bad)
    assert in_column.startswith("expression failed: cannot compute column A: SHARE: Traceback")
    assert "return 100 // n" in in_column and "ZeroDivisionError" in in_column
    assert in_filter.startswith("expression failed: cannot compute the filter: SHARE")
    assert "the result is the float 0.5" in mistyped


def test_only_a_deterministic_function_may_precede_a_shuffle():
    assert planned("CREATE TABLE o AS SELECT share(n), COUNT(*) FROM s GROUP BY share(n)").group_by[0].type == "bigint"
    with pytest.raises(SqlError, match="NAMES is not declared deterministic"):
        planned("CREATE TABLE o AS SELECT n, COUNT(*) FROM s WHERE names(m)[1] = 'x' GROUP BY n")


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("share('a')", "needs BIGINT as argument 1"),
        ("share()", "takes 1 argument"),
        ("TRANSFORM(ARRAY[n], x => share(x))", "inside a lambda"),
        ("mistyped()", "declares an invalid type"),
        ("absent()", "cannot be imported"),
        ("shar(n)", "did you mean SHARE"),
    ],
)
def test_a_wrong_call_or_declaration_is_rejected(expression, message):
    with pytest.raises(SqlError, match=message):
        planned(f"CREATE STREAM o AS SELECT {expression} AS v FROM s")
