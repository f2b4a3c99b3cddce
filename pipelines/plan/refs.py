"""What a query reads and writes, as data. Nothing here holds a secret once it is stored."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from pipelines.config.locations import canonical_location

# The format of a `SinkRef` whose target is the name of a command that may write anywhere.
UNKNOWN_COMMAND = "unknown command"


class TableRef(NamedTuple):
    """A table or folder. It is known by its location, since two scripts' catalogs can give one name to different tables.

    location: a URL in the spelling of `normalized_location`, which may be a glob. Empty if it has none, as in a database.
    has_versions: its format has them, or may have.
    """

    location: str
    has_versions: bool = False


class SinkKind(StrEnum):
    """What the `target` of a `SinkRef` is."""

    PATH = "path"
    # A name in the script's catalog.
    TABLE = "table"
    TOPIC = "topic"
    # The name of a table in a database.
    DATABASE = "database"
    # The name of a `foreachBatch` function or of a `foreach` writer.
    FUNCTION = "function"
    # Empty, or the name of a memory sink.
    OTHER = "other"


@dataclass(frozen=True)
class SinkRef:
    """Where a query or its function writes, as the script names it.

    format: as the script spells it. For a query's sink that is a named table it is empty, because the catalog decides.
    address: for a function's write, the URL of the database or the addresses of the brokers.
    """

    kind: SinkKind
    format: str
    target: str = ""
    address: str = ""

    @property
    def label(self) -> str:
        """A word for it, such as `delta`."""
        return self.format or self.kind.value

    @property
    def text(self) -> str:
        """A query's sink in words."""
        return f"{self.label} {self.target}".strip()

    @property
    def destination(self) -> str:
        """Its topic, path or table; empty if it names none."""
        return "" if self.kind in (SinkKind.FUNCTION, SinkKind.OTHER) else self.target.strip()

    @property
    def is_batch_function(self) -> bool:
        """Whether it is `foreachBatch`."""
        return self.format.lower() == "foreachbatch"

    def masked(self, mask: Callable[[str], str]) -> SinkRef:
        """The same with `mask` applied to all that can hold a secret."""
        return replace(self, target=mask(self.target), address=mask(self.address))

    def to_json(self) -> dict[str, str]:
        return {name: str(value) for name, value in asdict(self).items() if value or name == "format"}

    @classmethod
    def from_json(cls, stored: Mapping[str, str]) -> SinkRef:
        return cls(SinkKind(stored["kind"]), stored["format"], stored.get("target", ""), stored.get("address", ""))


@dataclass(frozen=True)
class CheckpointRef:
    """The checkpoint of a query on Spark. With `is_default`, the driver chooses a folder below `path`."""

    path: str
    is_default: bool = False

    @property
    def text(self) -> str:
        """The checkpoint in words."""
        return f"Spark checkpoint {'under ' * self.is_default}{self.path}"


@dataclass(frozen=True)
class QueryRefs:
    """A query's sink, and its checkpoint if Spark runs it and keeps one."""

    sink: SinkRef
    checkpoint: CheckpointRef | None = None

    @property
    def has_default_checkpoint(self) -> bool:
        """Whether the driver chooses the location of its checkpoint."""
        return self.checkpoint is not None and self.checkpoint.is_default

    def texts(self, state: str) -> tuple[str, str]:
        """Both in words. `state` says where a query without a checkpoint keeps its position."""
        return self.sink.text, state if self.checkpoint is None else self.checkpoint.text

    def masked(self, mask: Callable[[str], str]) -> QueryRefs:
        """The same with `mask` applied to all that can hold a secret."""
        return QueryRefs(
            self.sink.masked(mask), self.checkpoint and replace(self.checkpoint, path=mask(self.checkpoint.path))
        )

    def to_json(self) -> dict[str, Any]:
        return {"sink": self.sink.to_json(), "checkpoint": self.checkpoint and asdict(self.checkpoint)}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> QueryRefs:
        return cls(SinkRef.from_json(stored["sink"]), stored["checkpoint"] and CheckpointRef(**stored["checkpoint"]))


def is_unknown_command(target: str) -> bool:
    """Whether this is the `text` of such a command, and not a place."""
    return target.startswith(f"{UNKNOWN_COMMAND} ")


def overlaps(source: str, sink: str) -> bool:
    """Whether a source, which may be a glob, names the sink, a part of it, or a folder of which it is a partition."""
    return _overlaps(source, sink) or _overlaps(canonical_location(source), canonical_location(sink))


class WrittenTables[Writer]:
    """Locations, each with its writer. Unlike `overlaps`, it resolves each location once for any number of sources."""

    def __init__(self, written: Iterable[tuple[str, Writer]]) -> None:
        self._written = [(location, canonical_location(location), writer) for location, writer in written]

    def writers(self, source: str) -> list[Writer]:
        """The writer of each location that the source `overlaps`."""
        resolved = canonical_location(source)
        return [
            writer
            for given, canonical, writer in self._written
            if _overlaps(source, given) or ((resolved, canonical) != (source, given) and _overlaps(resolved, canonical))
        ]


def is_same_table(one: str, other: str) -> bool:
    """Whether the URLs of two locations show that they are the same."""
    return one == other or canonical_location(one) == canonical_location(other)


def _overlaps(source: str, sink: str) -> bool:
    patterns, names = source.split("/"), sink.split("/")
    is_partition = all("=" in name for name in names[len(patterns) :])
    return is_partition and all(map(_matches, patterns, names, strict=False))


def _matches(pattern: str, name: str) -> bool:
    """Whether one part of Hadoop's glob matches a folder's name."""
    if pattern == name:
        return True
    if (group := re.search(r"\{([^{}]*)\}", pattern)) is None:
        return fnmatchcase(name, pattern.replace("[^", "[!"))
    return any(_matches(pattern[: group.start()] + each + pattern[group.end() :], name) for each in group[1].split(","))
