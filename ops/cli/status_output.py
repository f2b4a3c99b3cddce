"""Prints the pipelines for `status`: tables for all of them, or at most 100 columns of text for one."""

from collections.abc import Iterator, Mapping, Sequence

from ops.cli.dead_letter_counts import letters_text
from ops.drivers.driver_status import standbys_text
from ops.observability.details import PipelineDetails
from ops.observability.report_text import report_text, wrapped
from ops.observability.states import Health
from ops.terminal.output import duration, say, table, timestamp

_Facts = dict[str, object]
_URGENT = (Health.FAILING, Health.WARNING)
_LABEL_WIDTH = 17


def show_all(pipelines: Sequence[PipelineDetails]) -> None:
    """Print the table of pipelines, the reports of those that need attention, their queries, and notes."""
    by_name = {each.verdict.pipeline: each for each in pipelines}
    _show_table([{"pipeline": name, **_driver(each), "note": _remark(each)} for name, each in by_name.items()])
    for each in pipelines:
        if each.verdict.health in _URGENT:
            say(f"\n{report_text(each.verdict)}")
    for rows_of in (_standbys, _query_lags, _script_queries):
        if rows := [{"pipeline": name, **row} for name, each in by_name.items() for row in rows_of(each)]:
            say()
            _show_table(rows)
    for name, each in by_name.items():
        if notes := [f"{name}: {note}" for note in _notes(each)]:
            say("\n" + "\n".join(notes))


def show_one(pipeline: PipelineDetails) -> None:
    """Print the pipeline's report, the facts about its driver and each query, its revisions, and notes."""
    seen = pipeline.status
    say(f"{report_text(pipeline.verdict)}\n")
    _show_facts({**_driver(pipeline), "standbys": standbys_text(seen.standbys), "Spark": seen.spark_url})
    queries: dict[object, _Facts] = {}
    for row in (*_script_queries(pipeline), *_query_lags(pipeline)):
        queries.setdefault(row["query"], {}).update(row)
    for facts in seen.progress:
        if facts.query in pipeline.verdict.stalled:
            batch = {"batch open for": facts.open_s and duration(facts.open_s), "last seen at": facts.line}
            queries.setdefault(facts.query, {"query": facts.query}).update(batch)
    for query in queries.values():
        say()
        _show_facts(query)
    say()
    _show_facts(_revisions(pipeline))
    for note in _notes(pipeline):
        # A note may have an option to copy.
        say("\n" + "\n".join(wrapped(line, keeps_words=True) for line in note.splitlines()))


def _show_table(rows: Sequence[_Facts]) -> None:
    table(list(rows[0]), [list(row.values()) for row in rows])


def _show_facts(facts: Mapping[str, object]) -> None:
    for label, value in facts.items():
        if value not in (None, ""):
            text = f"{value:,}" if isinstance(value, int) else str(value)
            say(label.ljust(_LABEL_WIDTH) + wrapped(text, _LABEL_WIDTH).lstrip())


def _driver(pipeline: PipelineDetails) -> _Facts:
    seen, verdict = pipeline.status, pipeline.verdict
    return {
        "desired": seen.desired,
        "state": verdict.headline.lower(),
        "pid": seen.pid and str(seen.pid),
        "heartbeat": f"{duration(seen.heartbeat_age_s)} ago" if seen.alive else None,
        "records": seen.records,
        "lag": verdict.lag_text,
        "newest batches": ", ".join(f"{query} {batch}" for query, batch in seen.newest_batches.items()),
    }


def _revisions(pipeline: PipelineDetails) -> _Facts:
    return {f"revision {each.number}": f"{each.time_text}  {each.summary}" for each in reversed(pipeline.revisions)}


def _remark(pipeline: PipelineDetails) -> str | None:
    verdict, url = pipeline.verdict, pipeline.status.spark_url
    if verdict.health is Health.OK:
        return url and f"Spark: {url}"
    return "see below" if verdict.health in _URGENT else verdict.problem.summary


def _standbys(pipeline: PipelineDetails) -> Iterator[_Facts]:
    if pipeline.status.standbys:
        yield {"standbys": standbys_text(pipeline.status.standbys)}


def _query_lags(pipeline: PipelineDetails) -> Iterator[_Facts]:
    """The queries that have a watermark, late rows, or another lag than their pipeline."""
    queries = pipeline.verdict.lag.queries
    lags_differ = len(set(map(pipeline.verdict.query_text, queries))) > 1
    for query in queries:
        if query.watermark_ms is not None or query.late_records or lags_differ:
            yield {
                "query": query.query,
                "lag": pipeline.verdict.query_text(query),
                "watermark (UTC)": timestamp(query.watermark_ms),
                "late rows": query.late_records,
            }


def _script_queries(pipeline: PipelineDetails) -> Iterator[_Facts]:
    for query in pipeline.status.queries:
        yield {
            "query": query["query"],
            "runs on": query["engine"],
            **{field: query[field] for field in ("state", "sink", "guarantee", "steps")},
            "repeated writes": query["repeated_writes"],
        }


def _notes(pipeline: PipelineDetails) -> Iterator[str]:
    verdict, name = pipeline.verdict, pipeline.verdict.pipeline
    for lag in verdict.lag.queries:
        if lag.offsets is None and not verdict.lag.is_kafka_down:
            yield f"The lag of {name}.{lag.query} is unknown: {lag.error}"
    for query in pipeline.status.queries:
        # The verdict names it only if nothing is more urgent.
        if query["difference"] and query["difference"] not in verdict.cause:
            yield query["difference"]
        if query["undo_advice"]:
            yield query["undo_advice"]
    for text in (each.describe(name) for each in verdict.warnings):
        if " ".join(text.split()) not in verdict.cause:
            yield f"Warning: {text}"
    if verdict.recovery:
        yield verdict.recovery
    if pipeline.letters:
        yield letters_text(name, sum(pipeline.letters.values()), pipeline.letters)
        if verdict.lag.late_records:
            yield f"List the late rows and their backfill with: rollforward dead-letters {name} --late"
    # The verdict has the progress of a rewind.
    pending = pipeline.pending_change if verdict.undo is None else None
    for change in (pending, pipeline.suggested_rescale, pipeline.suggested_one_task):
        if change is not None and not (verdict.health in _URGENT and change.text in verdict.cause):
            yield change.text
