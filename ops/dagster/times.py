"""The times in a run's configuration."""

from pipelines.config.times import parse_time
from statestore.errors import InvalidInput

AN_EXAMPLE = '"2026-03-01 14:00"'


def time_ms(field: str, text: str) -> int | None:
    """The `given_time_ms`; None if the field is empty."""
    return given_time_ms(field, text) if text else None


def given_time_ms(field: str, text: str) -> int:
    """Unlike the command, this takes no relative time, which would move when a run is repeated."""
    try:
        return int(parse_time(text).timestamp() * 1000)
    except ValueError, OverflowError:
        raise InvalidInput(
            f"`{field}` is not a time", **{field: text[:80]}, hint=f"write it as in {AN_EXAMPLE}"
        ) from None
