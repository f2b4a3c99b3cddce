"""Runs the Python functions of `pipelines.udf` in Spark. An exception becomes a value, so it stays with its row."""

from __future__ import annotations

import traceback
from collections.abc import Iterable
from typing import Any

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.functions import arrow_udf
from pyspark.sql.pandas.types import from_arrow_type

from pipelines import udf
from pipelines.formats.arrow_types import arrow_type
from pipelines.plan.expressions import PythonCall

_TRACEBACK_MAX = 2_000


def register(session: SparkSession, calls: Iterable[PythonCall]) -> None:
    """Register the called Python functions as Arrow UDFs in the Spark session.

    Raises `InvalidConfig` for one that is not installed.
    """
    for call in {each.spark_name: each for each in calls}.values():
        udf.load(call.function)
        outcome = pa.struct([("value", arrow_type(call.type)), ("error", pa.string())])
        # PySpark's type stubs leave out struct results.
        declare: Any = arrow_udf
        session.udf.register(call.spark_name, declare(_evaluator(call.function, outcome), from_arrow_type(outcome)))


def _evaluator(name: str, outcome: pa.StructType) -> Any:
    return lambda *columns: _outcomes(name, outcome, *columns)


def _outcomes(name: str, outcome: pa.StructType, rows: pa.Array, *columns: pa.Array) -> pa.Array:
    function, type_ = udf.load(name), outcome.field("value").type
    lists = [column.to_pylist(maps_as_pydicts="lossy") for column in columns]
    values: list[pa.Scalar] = []
    errors: list[str | None] = []
    for row in range(len(rows)):
        try:
            values.append(_scalar(function.function(*(each[row] for each in lists)), type_))
            errors.append(None)
        except MemoryError:
            raise
        except Exception as error:
            frames = error.__traceback__ and error.__traceback__.tb_next
            text = "".join(traceback.format_exception(type(error), error, frames))[-_TRACEBACK_MAX:]
            values.append(pa.scalar(None, type_))
            errors.append(f"{name}: {text.rstrip()}".encode(errors="replace").decode())
    return pa.StructArray.from_arrays([pa.array(values, type_), pa.array(errors, pa.string())], fields=list(outcome))


def _scalar(value: Any, type_: pa.DataType) -> pa.Scalar:
    # Arrow would drop the fraction.
    if isinstance(value, float) and pa.types.is_integer(type_):
        raise TypeError(f"the result is the float {value}, but the function declares an integer")
    return pa.scalar(value, type_)
