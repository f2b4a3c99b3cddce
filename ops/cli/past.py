"""The options that select a point in time: `--at-batch` and `--at`."""

from datetime import UTC, datetime
from typing import Annotated

import typer

from pipelines.config.times import parse_time

AtBatch = Annotated[int | None, typer.Option("--at-batch", min=0, help="Use the state as it was after this batch.")]
At = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME",
        help="Use the state as it was at this time: 2026-03-01T12:00:00 (UTC), or -90 for 90 seconds ago.",
    ),
]


def time_ms(text: str | None) -> int | None:
    """Parse an ISO time (UTC by default), or `-N` for N seconds ago, into epoch milliseconds.

    Raises `typer.BadParameter`.
    """
    if text is None:
        return None
    try:
        if text.startswith("-"):
            return int(datetime.now(UTC).timestamp() * 1000 + float(text) * 1000)
        return int(parse_time(text).timestamp() * 1000)
    except ValueError, OverflowError:
        raise typer.BadParameter(
            f"not a time: {text}; write 2026-03-01T12:00:00 (UTC), or -90 for 90 seconds ago"
        ) from None


def require_one(batch: int | None, at: str | None) -> None:
    """Raise `typer.BadParameter` if both `--at-batch` and `--at` are given."""
    if batch is not None and at is not None:
        raise typer.BadParameter("specify a batch or a time, not both")
