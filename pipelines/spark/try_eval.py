"""Catalyst's `TryEval`, which Spark uses for its own `try_` functions but does not expose. It is private API."""

from __future__ import annotations

from typing import Any

from pyspark.sql import Column, DataFrame


def try_eval(frame: DataFrame, sql: str) -> Column:
    """A struct whose field `v` is the value of a Spark SQL expression; null for the rows on which that throws."""
    session: Any = frame.sparkSession
    # Spark evaluates constant and repeated parts of an expression early, outside `TryEval`, unless they are in a
    # conditional branch. This condition always holds, and the optimizer cannot remove it. The struct also keeps the
    # optimizer from moving `TryEval` into the branches of a CASE, which would leave its conditions unguarded.
    guarded = f"named_struct('v', CASE WHEN spark_partition_id() >= 0 THEN {sql} END)"
    parsed = session._jsparkSession.sessionState().sqlParser().parseExpression(guarded)
    tried = getattr(session._jvm, "org.apache.spark.sql.catalyst.expressions.TryEval")(parsed)
    return Column(getattr(session._jvm, "org.apache.spark.sql.classic.ExpressionUtils").column(tried))
