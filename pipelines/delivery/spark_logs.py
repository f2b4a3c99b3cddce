"""The entries of the offset log and the commit log in a checkpoint of Spark, version 1, for a query without state."""

from __future__ import annotations

import json
from collections.abc import Mapping

COMMIT_ENTRY = 'v1\n{"nextBatchWatermarkMs":0}'


def offsets_entry(ends: object, *, processing_ms: int, conf: Mapping[str, object]) -> str:
    """The entry of a batch with one source. `ends` is the JSON value of that source's offset."""
    about = {"batchWatermarkMs": 0, "batchTimestampMs": processing_ms, "conf": conf}
    return "\n".join(["v1", json.dumps(about), json.dumps(ends)])


def initial_offsets_entry(starts: object) -> str:
    """The file in which Spark's Kafka source keeps its starting offsets. Its first byte is zero."""
    return f"\0v1\n{json.dumps(starts)}"
