"""Reads the files of a Spark checkpoint through Hadoop, as Spark does."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from pyspark.sql import SparkSession

from pipelines.delivery.hadoop import Folder


class CheckpointFiles(Folder):
    """The checkpoint at `location`. Names are relative to it."""

    def __init__(self, session: SparkSession, location: str) -> None:
        super().__init__(session, location)
        self.session, self.location = session, location

    def numbers(self, folder: str) -> list[int]:
        """The names in a folder that are numbers, in ascending order."""
        return sorted(int(name) for name in self.names(folder) if name.isdigit())

    def lines(self, name: str) -> list[str]:
        """The lines of a text file."""
        return self._content(name).decode().splitlines()

    def record(self, name: str) -> dict[str, Any]:
        """The JSON object that follows the version line of a log or metadata file; empty if there is none."""
        found: dict[str, Any] = json.loads("".join(self.lines(name)[1:2]) or "{}")
        return found


@dataclass(frozen=True)
class CommittedBatch:
    """A batch that Spark has committed.

    time_ms: its processing time.
    watermark_ms: the query's watermark in this batch, and `next_watermark_ms` that for the following one.
    conf: the Spark settings that the checkpoint has fixed, such as the state store provider and format versions.
    has_state_ids: its state files have unique ids in their names, as in checkpoint format 2.
    """

    number: int
    time_ms: int
    watermark_ms: int
    next_watermark_ms: int
    conf: Mapping[str, str]
    has_state_ids: bool = False

    @classmethod
    def read(cls, files: CheckpointFiles, number: int) -> CommittedBatch:
        """Read the batch from the offset log and the commit log."""
        planned, commit = files.record(f"offsets/{number}"), files.record(f"commits/{number}")
        watermark_ms = planned.get("batchWatermarkMs", 0)
        following_ms = max(watermark_ms, commit.get("nextBatchWatermarkMs", 0))
        time_ms, conf = planned.get("batchTimestampMs", 0), planned.get("conf", {})
        return cls(number, time_ms, watermark_ms, following_ms, conf, bool(commit.get("stateUniqueIds")))
