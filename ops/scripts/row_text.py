"""A sample row in the report of a comparison or a preview."""

from collections.abc import Mapping
from typing import Any

_VALUE_LENGTH_MAX = 200


def row_json(row: Mapping[str, Any]) -> dict[str, str | None]:
    """The row with its values as text."""

    def text(value: object) -> str:
        return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)

    return {name: None if value is None else text(value) for name, value in row.items()}


def row_text(row: Mapping[str, Any]) -> str:
    """The row on one line, with long values shortened."""
    texts = {name: text.replace("\n", "\\n") if text is not None else "NULL" for name, text in row_json(row).items()}
    return ", ".join(
        f"{name}={text[:_VALUE_LENGTH_MAX]}{'...' * (len(text) > _VALUE_LENGTH_MAX)}" for name, text in texts.items()
    )
