"""The lag, watermarks and late rows that `status` shows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ops.terminal.output import say, table, timestamp

if TYPE_CHECKING:
    from ops.observability.verdict import Verdict


def show_query_lags(verdicts: Mapping[str, Verdict], letters: Mapping[str, Mapping[str, int]]) -> None:
    """Print a table of the queries that have a watermark, late rows, or another lag than their pipeline.

    `letters` counts each pipeline's dead letters that still need action, by reason.
    """
    lags = {pipeline: verdict.lag for pipeline, verdict in verdicts.items()}
    rows = [
        (pipeline, query.query, verdicts[pipeline].query_text(query), timestamp(query.watermark_ms), query.late_records)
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
