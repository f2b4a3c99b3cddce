"""Measures how far pipelines are behind their sources, in offsets and in seconds.

No driver is asked, so the lag also grows while a pipeline is stopped. A query's position comes from its batches topic,
which a kill, a rewind or a clone leaves correct. Only for a query that Spark runs does it come from its driver's
reports. A record is unread until the query's last stage has finished its batch.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from ops.rescaling.pending import pending_change
from ops.terminal.output import counted, duration
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import with_short_timeout
from pipelines.metastore.registry import BatchRow, PipelineDefinition, Registry
from statestore.errors import Unavailable, text_of
from statestore.runtime.clock import Deadline

if TYPE_CHECKING:
    from pipelines.reads.backlog import Backlog

# The time limit for all pipelines together. They are measured concurrently, so an unresponsive topic delays no other.
MEASURE_S_MAX = 4.0
_PIPELINES_AT_ONCE = 8
_TOO_SLOW = "kafka did not report the offsets in time"


@dataclass(frozen=True, kw_only=True)
class Lag:
    """The unread source offsets, and the age of the oldest unread record by its Kafka timestamp.

    Both are 0 if nothing is unread, and None if they are unknown; `error` then says why. `late_records` are counted
    since the deploy. With `is_estimate`, the offsets include rows of a table, which its writers may not have counted.
    """

    offsets: int | None = None
    seconds: float | None = None
    error: str = ""
    late_records: int = 0
    is_estimate: bool = False

    @property
    def text(self) -> str:
        """The lag for display: `caught up`, `3 min (1,204 records)` or `unknown`."""
        if not self.offsets:
            return "unknown" if self.offsets is None else "caught up"
        return self.records_text if self.seconds is None else f"{duration(self.seconds)} ({self.records_text})"

    @property
    def records_text(self) -> str:
        """The known offsets for display: `1,204 records` or `about 3 records`."""
        return f"{'about ' * self.is_estimate}{counted(self.offsets or 0, 'record')}"

    def to_json(self) -> dict[str, Any]:
        return {
            "lag_offsets": self.offsets,
            "lag_seconds": self.seconds,
            "lag_error": self.error,
            "late_records": self.late_records,
        }


@dataclass(frozen=True, kw_only=True)
class QueryLag(Lag):
    """One query's lag, with the timestamp of its oldest unread record and its watermark, if it has them.

    Without `is_measurable`, an unknown lag is no fault, but lies in the kind of source.
    """

    query: str
    is_measurable: bool = True
    oldest_unread_ms: int | None = None
    watermark_ms: int | None = None

    def to_json(self) -> dict[str, Any]:
        times = {"oldest_unread_ms": self.oldest_unread_ms, "watermark_ms": self.watermark_ms}
        return {"query": self.query, **super().to_json(), **times}


@dataclass(frozen=True, kw_only=True)
class PipelineLag(Lag):
    """The sum of the queries' offsets, and the largest of their ages. `is_kafka_down` if Kafka did not answer."""

    queries: tuple[QueryLag, ...] = ()
    is_kafka_down: bool = False

    def to_json(self) -> dict[str, Any]:
        return {**super().to_json(), "query_lags": [query.to_json() for query in self.queries]}


def measure_lags(
    settings: Settings, registry: Registry, pipelines: Sequence[PipelineDefinition] | None = None
) -> dict[str, PipelineLag]:
    """Measure the lag of these pipelines, or of all, by name. It waits for Kafka for at most `MEASURE_S_MAX`.

    An outage of Kafka or a corrupt definition raises nothing: it makes the lag unknown. Finding an outage's fault can
    take a few seconds more.
    """
    lags: dict[str, PipelineLag] = {}
    if pipelines is None:
        pipelines, unreadable = readable_definitions(registry)
        lags = {name: PipelineLag(error=cause) for name, cause in unreadable.items()}
    reports = {row.name: {batch.query: batch for batch in registry.newest_batches(row.name)} for row in pipelines}
    for name, backlogs in _backlogs(settings, registry, pipelines, reports).items():
        lags[name] = _pipeline_lag(backlogs, reports[name])
    return dict(sorted(lags.items()))


def readable_definitions(
    registry: Registry, names: Collection[str] | None = None
) -> tuple[list[PipelineDefinition], dict[str, str]]:
    """The readable definitions of these pipelines or of all, and for each other one why it is not."""
    rows, errors = registry.readable_pipelines(None if names is None else list(names))
    for row in rows:
        try:
            pending_change(row)
        except (LookupError, TypeError, ValueError) as error:
            errors[row.name] = error
    advice = "Deploy it again or restore the metastore."
    unreadable = {name: f"Its definition cannot be read: {error!r}. {advice}" for name, error in errors.items()}
    return [row for row in rows if row.name not in errors], unreadable


def _backlogs(
    settings: Settings,
    registry: Registry,
    pipelines: Sequence[PipelineDefinition],
    reports: Mapping[str, Mapping[str, BatchRow]],
) -> dict[str, Mapping[str, Backlog] | BaseException]:
    """For each pipeline, the backlogs of its queries, or the error that prevented reading them."""
    if not settings.bootstrap_servers or not pipelines:
        return {row.name: LookupError("no Kafka is configured") for row in pipelines}
    # Loading Dagster's definitions must not load Kafka's library.
    from pipelines.reads.backlog import BacklogReader
    from statestore.kafka.connection import unavailable

    reader = BacklogReader(with_short_timeout(settings).kafka_config(), registry)
    deadline = Deadline(MEASURE_S_MAX)

    def read(row: PipelineDefinition) -> Mapping[str, Backlog] | None:
        reader.connect()
        if deadline.has_passed:
            # Nobody waits for the answer any more, and the process cannot exit before this thread.
            return None
        return reader.backlogs(row, reports[row.name])

    workers = ThreadPoolExecutor(_PIPELINES_AT_ONCE, thread_name_prefix="lag")
    with reader.reusing_consumers():
        futures = {row.name: workers.submit(read, row) for row in pipelines}
        done, _ = wait(futures.values(), timeout=MEASURE_S_MAX)
        workers.shutdown(wait=False, cancel_futures=True)
    answers = {
        name: future.exception() or future.result() if future in done else None for name, future in futures.items()
    }
    # A slow topic, or a busy machine, is no outage.
    is_silent = None in answers.values() and not reader.has_answered
    too_slow = unavailable("offsets", _TOO_SLOW, reader.config) if is_silent else TimeoutError(_TOO_SLOW)
    return {name: too_slow if answer is None else answer for name, answer in answers.items()}


def _pipeline_lag(backlogs: Mapping[str, Backlog] | BaseException, reports: Mapping[str, BatchRow]) -> PipelineLag:
    if isinstance(backlogs, BaseException):
        error = text_of(backlogs)
        queries = tuple(_with_report(QueryLag(query=name, error=error), reports) for name in reports)
        lag = PipelineLag(error=error, is_kafka_down=isinstance(backlogs, Unavailable))
    else:
        queries = tuple(_with_report(_query_lag(name, backlog), reports) for name, backlog in backlogs.items())
        # A query that cannot be measured does not hide the backlog of the others. Nor does it count as caught up.
        lag = _combined([query for query in queries if backlogs[query.query].is_measurable])
        lag = lag if lag.offsets else _combined(queries)
    return replace(lag, queries=queries, late_records=sum(query.late_records for query in queries))


def _combined(queries: Sequence[QueryLag]) -> PipelineLag:
    offsets = [query.offsets for query in queries if query.offsets is not None]
    ages = [query.seconds for query in queries if query.seconds is not None]
    return PipelineLag(
        offsets=sum(offsets) if len(offsets) == len(queries) else None,
        seconds=max(ages, default=0.0) if len(ages) == len(queries) else None,
        error=next((query.error for query in queries if query.error), ""),
        is_estimate=any(query.is_estimate for query in queries),
    )


def _query_lag(query: str, backlog: Backlog) -> QueryLag:
    seconds = 0.0 if backlog.offsets == 0 else None
    if backlog.oldest_ms is not None:
        # A producer's clock may be ahead of ours.
        seconds = max(0.0, round(time.time() - backlog.oldest_ms / 1000, 1))
    return QueryLag(
        query=query,
        offsets=backlog.offsets,
        seconds=seconds,
        error=backlog.error,
        is_measurable=backlog.is_measurable,
        oldest_unread_ms=backlog.oldest_ms,
        is_estimate=backlog.is_estimate,
    )


def _with_report(lag: QueryLag, reports: Mapping[str, BatchRow]) -> QueryLag:
    """Add what the query's newest batch has reported about event time."""
    report = reports.get(lag.query)
    return lag if report is None else replace(lag, watermark_ms=report.watermark_ms, late_records=report.late_total)
