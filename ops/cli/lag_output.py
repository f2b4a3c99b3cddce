"""The lag, watermarks and late rows that `status` shows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ops.terminal.output import say, table, timestamp

if TYPE_CHECKING:
    from ops.observability.lag import PipelineLag


def lag_cell(lag: PipelineLag | None) -> str:
    """A pipeline's lag, for a table."""
    return "unknown" if lag is None else lag.text


def show_query_lags(lags: Mapping[str, PipelineLag], letters: Mapping[str, Mapping[str, int]]) -> None:
    """Print a table of the queries that have a watermark, late rows, or another lag than their pipeline.

    `letters` counts each pipeline's dead letters that still need action, by reason.
    """
    rows = [
        (pipeline, query.query, query.text, timestamp(query.watermark_ms), query.late_records)
        for pipeline, lag in lags.items()
        for query in lag.queries
        if query.watermark_ms is not None or query.late_records or len({each.text for each in lag.queries}) > 1
    ]
    if rows:
        say()
        table(("pipeline", "query", "lag", "watermark (UTC)", "late rows"), rows)
    for pipeline, lag in lags.items():
        for query in lag.queries:
            if query.offsets is None and not lag.is_kafka_down:
                say(f"The lag of {pipeline}.{query.query} is unknown: {query.error}")
        if lag.late_records and letters.get(pipeline):
            say(f"List the late rows and their backfill with: rollforward dead-letters {pipeline} --late")
