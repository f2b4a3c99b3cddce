"""Remembers why a script has restarted its queries. Such a script keeps its driver alive, even if every batch fails."""

from __future__ import annotations

from dataclasses import replace

from pipelines.config.secrets import Secrets
from pipelines.host.error_record import ErrorRecord
from pipelines.script_runtime.queries.live import LiveQuery
from pipelines.spark.root_cause import record_of


class RestartedQueries:
    """The newest run of each query whose previous run has failed, with that error."""

    def __init__(self, secrets: Secrets) -> None:
        self._secrets = secrets
        self._runs: dict[str, tuple[LiveQuery, ErrorRecord]] = {}

    def add(self, query: LiveQuery, earlier: LiveQuery | None) -> None:
        """Record that the script has started a query, whose previous run is `earlier`."""
        name = query.record.name
        if earlier is not None and earlier.failure is not None:
            error = replace(record_of(earlier.failure), query=name)
            self._runs[name] = query, error.masked(self._secrets.masked_error).shortened()

    def errors(self) -> list[ErrorRecord]:
        """The errors of the queries that have made no progress since. This never blocks."""
        return [error for query, error in list(self._runs.values()) if _owes_progress(query)]


def _owes_progress(query: LiveQuery) -> bool:
    activity = query.activity
    was_stopped = not query.isActive and query.failure is None
    return not was_stopped and activity.trigger is None and activity.finished_batch is None
