"""Where a stream from a Delta table stands, and the versions that a rewind has undone. Only this module knows Delta's offsets."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from pipelines.checkpoint.entries import parse_offset
from pipelines.checkpoint.source_lines import with_offset


@dataclass(frozen=True)
class TableOffset:
    """A position in the table with this id. `version` is the first that is not wholly read, and `index` its last file that is.

    is_content: those are the files of the table's whole content at that version, and not those of its commit.
    """

    table_id: str
    version: int
    index: int = -1
    is_content: bool = False

    @classmethod
    def before_content(cls, table_id: str, version: int) -> TableOffset:
        """The offset from which a stream reads the table's content at this version. Before version 0 it has none."""
        return cls(table_id, 0) if version < 0 else cls(table_id, version, is_content=True)

    @classmethod
    def from_json(cls, logged: Mapping[str, Any]) -> TableOffset | None:
        """From the JSON that Spark logs; None for that of another source, or of one that has read nothing."""
        if not isinstance(table_id := logged.get("reservoirId"), str):
            return None
        return cls(table_id, int(logged["reservoirVersion"]), int(logged["index"]), logged["isStartingVersion"])

    @classmethod
    def in_line(cls, line: str) -> TableOffset | None:
        """Like `from_json`, for a source's line of the offset log."""
        return cls.from_json(parse_offset(line))

    def as_line(self, line: str) -> str:
        """A source's line of the offset log, with this offset in place of its own."""
        logged = {
            "sourceVersion": 1,
            "reservoirId": self.table_id,
            "reservoirVersion": self.version,
            "index": self.index,
            "isStartingVersion": self.is_content,
        }
        return with_offset(line, logged)

    @property
    def last_read(self) -> int:
        """The newest version of which the stream has read anything."""
        return self.version if self.is_content or self.index >= 0 else self.version - 1


class Gap(NamedTuple):
    """The versions after `kept`, up to and including `last`, which the commit `restore` has undone. It may be the last."""

    kept: int
    last: int
    restore: int

    def is_passed(self, offset: TableOffset) -> bool:
        """Whether a stream that continues from the offset reads none of them."""
        return offset.version >= self.restore if offset.is_content else offset.version > self.last

    def is_entered(self, offset: TableOffset) -> bool:
        """Whether the stream has read some of them, and not passed them."""
        return offset.last_read > self.kept and not self.is_passed(offset)
