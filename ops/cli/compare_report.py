"""The report of `compare`, as text and as JSON."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from ops.scripts.compare import Comparison
from ops.scripts.row_text import row_json, row_text
from ops.terminal.output import counted, timestamp
from pipelines.compare.case import Case, Run
from pipelines.compare.verdict import Difference, Result

# With fewer records, a rate would only show the fixed cost of a trigger.
_RATE_RECORDS_MIN = 100_000
_WITHOUT_ARROW = {
    True: "`script_arrow = false` removes the difference",
    False: "`script_arrow = false` does not remove the difference",
}


def as_text(comparison: Comparison) -> str:
    """A paragraph for each query, and the verdict."""
    paragraphs = []
    for result in comparison.results:
        case = result.case
        read = (
            f": {counted(case.records, 'record')} in {counted(len(case.bounds) - 1, 'trigger')}" if case.bounds else ""
        )
        lines = (f"  {label:<14}{text}" for label, text in _lines(result))
        paragraphs.append("\n".join([f"query {case.name}{read}", *lines]))
    if comparison.later_start:
        paragraphs.append(f"not compared: the rest of the script may start another query ({comparison.later_start})")
    verdicts = Counter(map(_verdict, comparison.results))
    summary = ", ".join(f"{count} {verdict}" for verdict, count in verdicts.items())
    return "\n\n".join([*paragraphs, f"{'Passed' if comparison.is_same else 'Not passed'}. Queries: {summary}."])


def _verdict(result: Result) -> str:
    return "left to Spark" if result.case.is_left_to_spark else result.verdict


def _lines(result: Result) -> Iterator[tuple[str, str]]:
    case = result.case
    rows = result.rows
    if result.reason:
        yield _verdict(result), result.reason
    if case.spark is None or case.here is None or case.here.error:
        return
    extra = f"; {rows.here_rows:,} here" if rows.here_rows != rows.spark_rows else ""
    yield "same rows", f"{rows.same_rows:,} of {rows.spark_rows:,}{extra}"
    yield "Spark", _speed(case, case.spark)
    yield "here", f"{_speed(case, case.here)}   steps: {case.steps}"
    yield from (("left out", f"{name}: {why}") for name, why in result.left_out.items())
    yield from (("compared", f"{name}: {how}") for name, how in result.relaxed.items())
    if result.differences:
        yield "differences", f"in {counted(len(result.differences), 'trigger')}"
        # The first of each kind. Later ones often follow from those.
        watermarks = next((each for each in result.differences if each.watermarks_ms), None)
        unequal = next((each for each in result.differences if not each.rows.is_same), None)
        if watermarks is not None and watermarks.watermarks_ms is not None:
            theirs, ours = map(_time, watermarks.watermarks_ms)
            yield f"trigger {watermarks.trigger}", f"the watermark is {theirs} on Spark, and {ours} here"
        if unequal is not None:
            yield from _unequal_rows(unequal)
    yield from (("input", row_text(record)) for record in result.inputs)
    if result.same_without_arrow is not None:
        yield "hint", _WITHOUT_ARROW[result.same_without_arrow]


def _unequal_rows(difference: Difference) -> Iterator[tuple[str, str]]:
    rows = difference.rows
    counts = f"{counted(rows.spark_rows - rows.same_rows, 'row')} only on Spark, {rows.here_rows - rows.same_rows:,} only here"
    yield (
        f"trigger {difference.trigger}",
        counts + (f"; they differ in {', '.join(rows.columns)}" if rows.columns else ""),
    )
    yield from (("only on Spark", row_text(row)) for row in rows.only_spark)
    yield from (("only here", row_text(row)) for row in rows.only_here)


def _speed(case: Case, run: Run) -> str:
    memory = f"{run.memory_bytes / 2**30:.1f} GiB"
    if case.records < _RATE_RECORDS_MIN:
        return f"{run.seconds / (len(case.bounds) - 1):.2f} s per trigger   {memory}"
    return f"{case.records / run.seconds:>9,.0f} records/s   {memory}"


def _time(time_ms: int) -> str:
    return f"{timestamp(time_ms)}.{time_ms % 1000:03} UTC"


def as_json(comparison: Comparison) -> dict[str, Any]:
    """The same facts as `as_text`, with every trigger that differs. The values of rows are text."""
    queries = [_query_json(each) for each in comparison.results]
    return {"same": comparison.is_same, "queries": queries, "later_start": comparison.later_start or None}


def _query_json(result: Result) -> dict[str, Any]:
    case = result.case

    def side(run: Run | None, rows: int) -> dict[str, Any] | None:
        if run is None or run.error:
            return None
        return {"rows": rows, "records_per_s": round(case.records / run.seconds), "memory_bytes": run.memory_bytes}

    return {
        "query": case.name,
        "verdict": result.verdict,
        "left_to_spark": case.is_left_to_spark,
        "reason": result.reason or None,
        "records": case.records,
        "triggers": max(0, len(case.bounds) - 1),
        "same_rows": result.rows.same_rows,
        "spark": side(case.spark, result.rows.spark_rows),
        "here": side(case.here, result.rows.here_rows),
        "steps": case.steps or None,
        "left_out": result.left_out,
        "relaxed": result.relaxed,
        "differences": [_difference_json(each) for each in result.differences],
        "inputs": [record | row_json({name: record[name] for name in ("key", "value")}) for record in result.inputs],
        "same_without_arrow": result.same_without_arrow,
    }


def _difference_json(difference: Difference) -> dict[str, Any]:
    rows = difference.rows
    watermarks_ms = difference.watermarks_ms
    return {
        "trigger": difference.trigger,
        "watermarks_ms": watermarks_ms and {"spark": watermarks_ms[0], "here": watermarks_ms[1]},
        "columns": rows.columns,
        "only_spark": {"count": rows.spark_rows - rows.same_rows, "rows": list(map(row_json, rows.only_spark))},
        "only_here": {"count": rows.here_rows - rows.same_rows, "rows": list(map(row_json, rows.only_here))},
    }
