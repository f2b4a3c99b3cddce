"""The report of a preview as JSON, from which the command and Dagster make their text."""

from collections import Counter
from typing import Any

from ops.scripts.row_text import row_json
from pipelines.compare.preview.report import QueryResult, Report, Side, Trial
from pipelines.compare.preview.verdict import TableResult
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.registry import PipelineDefinition


def report_json(row: PipelineDefinition, trial: Trial, report: Report, *, has_samples: bool) -> dict[str, Any]:
    """Without `has_samples`, it has no value of any row: neither samples nor sums."""
    points = [each.point for each in trial.members if each.name in trial.starts and each.point and not each.upstream]
    names = Counter(each.name for each in report.tables)
    return {
        "pipeline": row.name,
        "preview": True,
        "revision": row.revision,
        "verdict": report.verdict,
        "rejection": report.rejection and report.rejection.to_json(),
        "since_ms": min((each.at_ms for each in points), default=None),
        "records": _records(trial.before),
        "tables": [_table_json(each, names[each.name] == 1, has_samples) for each in report.tables],
        "queries": list(map(_query_json, report.queries)),
        "doubts": list(report.doubts),
        "notices": list(dict.fromkeys(trial.after.notices)),
    }


def rejected_json(row: PipelineDefinition, rejection: ErrorRecord) -> dict[str, Any]:
    """The report for code that fails a deploy's checks before anything is compared."""
    return report_json(
        row, Trial(row.name, (), frozenset(), frozenset()), Report((), (), (), rejection), has_samples=False
    )


def _records(side: Side) -> int:
    """Queries with the same sources count once."""
    by_sources: dict[object, int] = {}
    for name, run in side.runs.items():
        sources = side.shapes[name].sources
        by_sources[sources] = max(run.records, by_sources.get(sources, 0))
    return sum(by_sources.values())


def _table_json(table: TableResult, has_own_name: bool, has_samples: bool) -> dict[str, Any]:
    rows = table.rows
    return {
        "table": table.name if has_own_name else table.key,
        "location": table.key,
        "verdict": table.verdict,
        "reason": table.reason or None,
        "same": rows.same_rows,
        "only_before": rows.spark_rows - rows.same_rows,
        "only_after": rows.here_rows - rows.same_rows,
        "columns": rows.columns,
        "schema_changes": list(table.changes),
        "left_out": dict(table.left_out),
        "sums": {name: list(map(str, sums)) for name, sums in table.sums.items()} if has_samples else None,
        "samples": {"before": list(map(row_json, rows.only_spark)), "after": list(map(row_json, rows.only_here))}
        if has_samples
        else None,
    }


def _query_json(query: QueryResult) -> dict[str, Any]:
    return {
        "query": query.name,
        "verdict": query.verdict,
        "reason": query.reason or None,
        "failure": query.failure and query.failure.to_json(),
        "batches": query.batches,
        "uncalled_function": query.uncalled or None,
        "starts_empty": query.why_empty or None,
    }
