"""Each query's last commit for programs that wait for one, or for a complete range of event time."""

from dataclasses import asdict
from typing import Any

from ops.observability.verdict import Verdict
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.query_lookup import find_query, script_names
from pipelines.reads.commits import Commit, engine_commits, spark_commits
from pipelines.reads.input_marks import InputMarks
from statestore.errors import InvalidInput, Unavailable
from statestore.kafka.reader import StableReader
from statestore.runtime.clock import now_ms

_CLOCK_SKEW_MS = 300_000
_IN_FUTURE = "a record has taken its watermark into the future; in SQL, `max_future_time` prevents that"
_marks = InputMarks()


def query_reports(
    settings: Settings, registry: Registry, row: PipelineDefinition, verdict: Verdict, only: str | None
) -> list[dict[str, Any]]:
    """The commit and the lag of each query, or of `only`. They quote no error, so the read-only token may see them."""
    names = dict.fromkeys(deployed_chains(row), "") | script_names(row.script)
    wanted = list(names) if only is None else [find_query(only, names)]
    if only is not None and wanted[0] not in names:
        raise InvalidInput("pipeline has no such query", query=only[:100], hint=f"choose from: {', '.join(names)}")
    commits = spark_commits(row, registry) | _on_engine(settings, row, wanted, verdict)
    # A rewind removes rows before it moves the query, and may have begun during those reads.
    is_rewinding = row.rewind is not None or registry.pipeline(row.name).rewind is not None
    found = []
    for name in wanted:
        lag = verdict.lag_of(name)
        commit = commits.get(name, Commit(waits_for="its batch log cannot be read"))
        if is_rewinding:
            commit = commit.incomplete("a rewind is unfinished")
        elif verdict.has_failed_write:
            commit = commit.incomplete("a function has caught the error of a write")
        elif (commit.watermark_ms or 0) > now_ms() + _CLOCK_SKEW_MS:
            commit = commit.incomplete(_IN_FUTURE)
        fields = asdict(commit)
        lags_json = {"lag_offsets": lag.offsets, "lag_seconds": lag.seconds}
        delay = verdict.delays.get(name)
        found.append(
            {"query": name, "commit": fields.pop("id"), **fields, **lags_json, "upstream": delay and delay.to_json()}
        )
    return found


def _on_engine(settings: Settings, row: PipelineDefinition, wanted: list[str], verdict: Verdict) -> dict[str, Commit]:
    if verdict.lag.is_kafka_down:
        return {}
    reader = StableReader(with_short_timeout(settings).kafka_config())
    try:
        with reader.reusing_consumers():
            return engine_commits(row, wanted, reader, _marks)
    except Unavailable:
        return {}
