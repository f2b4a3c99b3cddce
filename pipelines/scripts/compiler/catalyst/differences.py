"""Finds the queries that the engine can run, but for which it could fail or give other rows than Spark."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame

from pipelines.engine.program import Program, SparkSegment
from pipelines.formats.arrow_types import all_nullable
from pipelines.plan.stage import Stage
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.join import conjuncts
from pipelines.scripts.compiler.catalyst.jvm import Plan
from pipelines.scripts.compiler.catalyst.keys import keys_of, sql_fingerprint, streaming_nodes
from pipelines.scripts.compiler.catalyst.nodes import Node
from pipelines.scripts.compiler.catalyst.prepare import optimized, optimizer_session
from pipelines.scripts.compiler.watermark_clock import WatermarkClock


def known_difference(
    frame: DataFrame, plan: Plan, operators: Sequence[Node], stages: Sequence[tuple[Stage, Program]]
) -> str:
    """Why a compiled plan should run on Spark, as the end of "it runs on Spark because ..."; empty if it need not."""
    nodes = list(streaming_nodes(plan))
    watermarks = len(_watermarks(plan))
    for clock in (program.clock for _, program in stages):
        # In Spark every watermark holds back every operator. A stage knows only those up to its own.
        if isinstance(clock, WatermarkClock) and clock.operators and len(clock.delays_ms) < watermarks:
            return "one of its watermarks holds back a stateful operator that it does not precede"
    # Spark does not normalize those, so it keeps 0.0 and -0.0 apart. Our stores have one key for both.
    if any(_has_float_in_udt(json.loads(key.dataType().json())) for node in nodes for key in keys_of(node)):
        return "a key has floating-point numbers in a user-defined type, such as an ML vector"
    # Arrow gives such a field the wrong length when it casts or views the column.
    if any(map(_has_nested_void, operators)):
        return "a column has the null type inside an array, a map or a struct"
    if watermarks and any(each.watermarks for each in operators) and _has_other_filters(frame, plan):
        return "Spark's optimizer filters the input of a watermark differently, which changes the rows that are late"
    return ""


def _watermarks(plan: Plan) -> list[Plan]:
    return [node for node in streaming_nodes(plan) if jvm.kind(node) == "EventTimeWatermark"]


def _has_other_filters(frame: DataFrame, plan: Plan) -> bool:
    """Whether more or fewer conditions precede a watermark in Spark's plan than in ours, once both are simplified."""
    with jvm.active(optimizer_session(frame.sparkSession)):
        theirs = _watermarks(optimized(jvm.analyzed(frame)))
        ours = map(optimized, _watermarks(plan))
        return [len(_conditions(each)) for each in ours] != [len(_conditions(each)) for each in theirs]


def _conditions(plan: Plan) -> set[str]:
    """The fingerprints of the conjuncts of all filters and joins in a plan, except for null checks."""
    kind, own = jvm.kind(plan), []
    if kind in ("Filter", "Join"):
        own = conjuncts(plan.condition() if kind == "Join" else jvm.option(plan.condition()))
    # Each run of the optimizer infers further null checks, which are redundant.
    found = {sql_fingerprint([each]) for each in own if jvm.kind(each) != "IsNotNull"}
    return found.union(*map(_conditions, jvm.items(plan.children())))


def _has_nested_void(node: Node) -> bool:
    schemas = [feed.schema for feed in node.feeds]
    schemas += [step.schema for step in node.steps if not isinstance(step, SparkSegment)]
    nested = (kind for schema in schemas for kind in schema.types if pa.types.is_nested(kind))
    return any(all_nullable(kind) != all_nullable(kind, _without_void) for kind in nested)


def _without_void(kind: pa.DataType) -> pa.DataType:
    return pa.bool_() if pa.types.is_null(kind) else kind


def _has_float_in_udt(kind: Any, *, is_inside: bool = False) -> bool:
    """`kind` is a Spark type in JSON form."""
    if isinstance(kind, str):
        return is_inside and kind in ("float", "double")
    parts = [part for name, part in kind.items() if name.endswith("Type")]
    parts += [field["type"] for field in kind.get("fields", ())]
    return any(_has_float_in_udt(part, is_inside=is_inside or kind["type"] == "udt") for part in parts)
