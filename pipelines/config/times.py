"""Reads a time that a person has typed, or has copied from our output."""

from datetime import UTC, datetime


def parse_time(text: str) -> datetime:
    """An ISO time, which may end with the word UTC. Without an offset it is in UTC. Raises `ValueError`."""
    parsed = datetime.fromisoformat(text.strip().removesuffix("UTC").rstrip())
    return parsed.replace(tzinfo=parsed.tzinfo or UTC)
