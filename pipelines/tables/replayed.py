"""What a restore knows of the columns that the replay will write."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from pipelines.tables.base import MarkOwner

# The field that a mark gains for a check. A plan stores it with the mark, so that the restore decides in the same way.
_FIELD: Final = "replayed"


class Doubt(StrEnum):
    """Why the replay may give a column another type than the undone commits did."""

    # It runs other code, whose writes show only when they happen.
    CODE = "code"
    # The rewind changes the columns of a table from which the query streams.
    INPUT = "input"


@dataclass(frozen=True)
class Replayed:
    """`columns` are the fields of its schema as JSON, if the query's plan shows them.

    is_other_code: a revision with other code may have written since the point.
    """

    doubt: Doubt | None = None
    columns: Sequence[Mapping[str, Any]] | None = None
    partitions: Sequence[str] = ()
    is_other_code: bool = False

    @classmethod
    def of(cls, mark: MarkOwner) -> Replayed:
        """What `added_to` has put into the mark. Without that, the replay writes no other types."""
        stored = mark.get(_FIELD, {})
        doubt = stored.get("doubt")
        partitions = tuple(stored.get("partitions", ()))
        return cls(doubt and Doubt(doubt), stored.get("columns"), partitions, stored.get("is_other_code", False))

    def added_to[Marked: MarkOwner](self, mark: Marked) -> Marked:
        """The mark with this, as JSON."""
        fields = {
            "doubt": self.doubt and self.doubt.value,
            "columns": self.columns,
            "partitions": list(self.partitions),
            "is_other_code": self.is_other_code,
        }
        changed = copy(mark)
        if stored := {name: value for name, value in fields.items() if value}:
            changed[_FIELD] = stored
        return changed
