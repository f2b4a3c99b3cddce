"""Finds from a query's analysed plan how each column of its result is compared, and what it is a copy of."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from pyspark.sql import DataFrame

from pipelines.compare.case import DEDUPLICATION, Column, Origin, Rule
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.jvm import Expression, Plan
from pipelines.scripts.compiler.catalyst.kafka import kafka_options
from pipelines.scripts.compiler.catalyst.static_sides import with_ctes_inlined

# The columns that a plan node can read, by their ids.
Scope = Mapping[int, Column]

_CLOCK = {"CurrentTimestamp", "Now", "LocalTimestamp", "CurrentDate", "CurrentTime"}
_COLLECTING = {"CollectList", "CollectSet"}
# Aggregates that depend on the order of rows, at least among ties.
_BY_ORDER = {"First", "Last", "AnyValue", "MaxBy", "MinBy", "Mode", "ListAgg", "ApproximatePercentile"}
_NOT_ADDING = {"Min", "Max"}
_IGNORING_ORDER = {"Size", "ArraySize", "SortArray", "ArraySort", "ArrayContains", "ArrayMin", "ArrayMax"}
_ROUNDING = {"Round", "BRound", "FormatNumber"}
_TEXT = {"string", "binary"}
_INTEGERS = {"tinyint", "smallint", "int", "bigint"}
_WRAPPERS = {"Alias", "AggregateExpression", "StructsToJson"}
_DEDUPLICATING = {"Deduplicate", "DeduplicateWithinWatermark"}
_PROCESSORS = {"TransformWithStateInPySpark", "FlatMapGroupsInPandasWithState"}
_COMBINING = {"Aggregate", "Distinct", "GlobalLimit", "Window", *_PROCESSORS}
# Nodes whose expressions do not decide which rows there are.
_ARRANGING = {"Sort", "RepartitionByExpression", "RebalancePartitions", "CollectMetrics"}


class Lineage:
    """The `columns` of a streaming DataFrame. `doubt` says why two correct runs may give other rows, if they may."""

    def __init__(self, frame: DataFrame) -> None:
        self.doubt = ""
        self.has_processor = False
        self._chooses_duplicates = False
        self._combines_rows = False
        self._session = frame.sparkSession
        self._plan = with_ctes_inlined(frame._jdf.queryExecution().analyzed())
        found = self._output(self._plan)
        self.columns = tuple(replace(each, name=name) for each, name in zip(found, frame.columns, strict=True))

    def with_duplicates(self) -> DataFrame | None:
        """The query without its deduplication, if that chooses among rows and no other step combines them."""
        if not self._chooses_duplicates or self._combines_rows:
            return None
        return jvm.frame_of(self._session, _without_deduplication(self._plan))

    def _output(self, plan: Plan) -> list[Column]:
        kind = jvm.kind(plan)
        output = jvm.items(plan.output())
        if (options := kafka_options(plan)) is not None:
            topics = tuple(topic.strip() for topic in options.get("subscribe", "").split(","))
            return [Column(origin=Origin(topics, (each.name(),))) for each in output]
        children = jvm.items(plan.children())
        inputs = [self._output(child) for child in children]
        joins_streams = kind == "Join" and all(child.isStreaming() for child in children)
        if joins_streams or (kind in _COMBINING and (plan.isStreaming() or self._chooses_duplicates)):
            self._combines_rows = True
        if kind == "Union":
            return [_either(each) for each in zip(*inputs, strict=True)]
        scope = {
            jvm.identity(attribute): column
            for child, columns in zip(children, inputs, strict=True)
            for attribute, column in zip(jvm.items(child.output()), columns, strict=True)
        }

        def columns_of(expressions: Expression) -> list[Column]:
            return [_column(each, scope) for each in jvm.items(expressions)]

        if kind == "Project":
            return columns_of(plan.projectList())
        if kind == "Expand":
            return [_either(each) for each in zip(*map(columns_of, jvm.items(plan.projections())), strict=True)]
        if kind == "Aggregate":
            self._decides_rows(columns_of(plan.groupingExpressions()))
            return columns_of(plan.aggregateExpressions())
        if kind not in _ARRANGING:
            self._decides_rows(columns_of(plan.expressions()))
        if kind == "GlobalLimit":
            self.doubt = "Spark does not define which rows a limit keeps"
        if kind in _PROCESSORS:
            self.has_processor = True
            self.doubt = "Spark defines neither the order in which a processor gets its rows nor its processing time"
        if kind in _DEDUPLICATING:
            for identity in scope.keys() - set(map(jvm.identity, jvm.items(plan.keys()))):
                if scope[identity].rule < Rule.ARBITRARY:
                    self._chooses_duplicates = True
                    scope[identity] = Column("", Rule.ARBITRARY, DEDUPLICATION, origin=scope[identity].origin)
        return [scope.get(jvm.identity(each), Column()) for each in output]

    def _decides_rows(self, columns: Iterable[Column]) -> None:
        loosest = _loosest(columns)
        if loosest.rule >= Rule.ARBITRARY:
            self.doubt = f"which rows there are depends on {loosest.cause}"


def _without_deduplication(plan: Plan) -> Plan:
    children = [_without_deduplication(child) for child in jvm.items(plan.children())]
    return children[0] if jvm.kind(plan) in _DEDUPLICATING else plan.withNewChildren(jvm.seq(children))


def _loosest(columns: Iterable[Column]) -> Column:
    """A column with the loosest rule of these, and without their fields and origins."""
    found = max(columns, key=lambda each: (each.rule, each.unit), default=Column())
    return Column("", found.rule, found.cause, found.unit)


def _derived(columns: Iterable[Column]) -> Column:
    """The result of a function of these columns, which may depend on the order of their elements."""
    return _loosest(replace(each, rule=Rule.ARBITRARY) if _is_unordered(each) else each for each in columns)


def _is_unordered(column: Column) -> bool:
    return any(map(_is_unordered, column.fields)) if column.fields else column.rule == Rule.UNORDERED


def _either(columns: Sequence[Column]) -> Column:
    """A column whose values come from any of these."""
    names = {tuple(field.name for field in each.fields) for each in columns}
    if len(names) > 1 or not columns[0].fields:
        origin = columns[0].origin if len({each.origin for each in columns}) == 1 else None
        return replace(_derived(columns) if len(names) > 1 else _loosest(columns), name=columns[0].name, origin=origin)
    fields = tuple(map(_either, zip(*(each.fields for each in columns), strict=True)))
    return replace(_loosest(fields), name=columns[0].name, fields=fields)


def _column(expression: Expression, scope: Scope) -> Column:
    kind = jvm.kind(expression)
    if kind == "AttributeReference":
        return scope.get(jvm.identity(expression), Column())
    if kind == "CreateNamedStruct":
        pairs = zip(expression.dataType().fieldNames(), jvm.items(expression.valExprs()), strict=True)
        fields = tuple(replace(_column(value, scope), name=name) for name, value in pairs)
        is_unique = len({each.name for each in fields}) == len(fields)
        return replace(_loosest(fields), fields=fields) if is_unique else _derived(fields)

    children = jvm.items(expression.children())
    inputs = [_column(child, scope) for child in children]
    found = _derived(inputs)
    if kind in _WRAPPERS and len(inputs) == 1:
        return replace(inputs[0], origin=None) if kind == "StructsToJson" else inputs[0]
    if jvm.is_instance(expression, "catalyst.expressions.aggregate.AggregateFunction"):
        return _aggregated(expression, found)
    if found.rule != Rule.VOLATILE and (kind in _CLOCK or _is_random(expression, children)):
        return Column("", Rule.VOLATILE, _name(expression))
    if kind == "GetStructField":
        return _field(inputs[0], expression.childSchema().fieldNames()[expression.ordinal()])
    if kind == "JsonToStructs":
        return replace(found, origin=inputs[0].origin)
    if kind == "Cast" and {_type(expression), _type(children[0])} <= _TEXT:
        return inputs[0]
    if kind == "Cast" and found.rule == Rule.EXACT and {_type(expression), _type(children[0])} <= _TEXT | _INTEGERS:
        return inputs[0]
    if kind in _IGNORING_ORDER and _loosest(inputs).rule == Rule.UNORDERED:
        return Column()
    if found.rule == Rule.APPROXIMATE:
        return replace(found, unit=max(found.unit, _rounding_step(expression, children)))
    return found


def _is_random(expression: Expression, children: Sequence[Expression]) -> bool:
    return not expression.deterministic() and all(child.deterministic() for child in children)


def _aggregated(function: Expression, argument: Column) -> Column:
    kind = jvm.kind(function)
    rule = Rule.EXACT
    if kind in _COLLECTING:
        rule = Rule.UNORDERED if argument.rule == Rule.EXACT else Rule.ARBITRARY
    elif kind in _BY_ORDER:
        rule = Rule.ARBITRARY
    elif kind not in _NOT_ADDING and _type(function) == "double":
        rule = Rule.APPROXIMATE
    return _loosest([argument, Column("", rule, _name(function) if rule else "")])


def _field(struct: Column, name: str) -> Column:
    if known := [each for each in struct.fields if each.name == name]:
        return known[0]
    origin = struct.origin and Origin(struct.origin.topics, (*struct.origin.path, name))
    return replace(_derived([struct]), origin=origin)


def _rounding_step(expression: Expression, children: Sequence[Expression]) -> float:
    kind = jvm.kind(expression)
    if kind in _ROUNDING and jvm.kind(children[1]) == "Literal" and isinstance(children[1].value(), int):
        return float(10.0 ** -children[1].value())
    if kind == "Cast" and _type(expression).startswith("decimal"):
        return float(10.0 ** -expression.dataType().scale())
    return 1.0 if kind in ("Cast", "Floor", "Ceil") and _type(expression) in _INTEGERS else 0.0


def _type(expression: Expression) -> str:
    return str(expression.dataType().catalogString())


def _name(expression: Expression) -> str:
    return f"{expression.name() if jvm.kind(expression) == 'PythonUDF' else expression.prettyName()}()"
