"""The `writeStream` settings with which a PySpark script describes its sink."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Writer:
    """The script's `writeStream` settings. Option names are in lower case; their values may be secrets.

    format: a data source name, or `foreachBatch` or `foreach`, whose function or writer object is `function`.
    trigger: the keyword arguments of `trigger`.
    table: the argument of `toTable`.
    replaced_checkpoint: in a clone, the script's `checkpointLocation`, which is not opened.
    checkpoint_folder: appended to the script's location, if that may hold a checkpoint from before a fresh start.
    stamp: the note for the commits of a Delta sink, which a driver adds; see `stamping.py`.
    """

    format: str
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    output_mode: str = "append"
    query_name: str | None = None
    partition_by: tuple[str, ...] = ()
    cluster_by: tuple[str, ...] = ()
    trigger: Mapping[str, Any] = field(default_factory=dict)
    function: Any = None
    table: str | None = None
    replaced_checkpoint: str = ""
    checkpoint_folder: str = ""
    stamp: str = field(default="", compare=False)

    @property
    def is_continuous(self) -> bool:
        """Whether the trigger is `continuous` or `realTime`, whose Spark tasks keep running while they wait for input."""
        return "continuous" in self.trigger or "realTime" in self.trigger
