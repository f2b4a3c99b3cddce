"""The entries of a checkpoint's offset log and commit log. Those that are written here have version 1, and no state."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

METADATA, OFFSETS = "metadata", "offsets"
COMMIT_ENTRY = 'v1\n{"nextBatchWatermarkMs":0}'
TopicOffsets = dict[str, dict[int, int]]


def offsets_entry(ends: object, *, processing_ms: int, conf: Mapping[str, object]) -> str:
    """The entry of a batch with one source. `ends` is the JSON value of that source's offset."""
    about = {"batchWatermarkMs": 0, "batchTimestampMs": processing_ms, "conf": conf}
    return "\n".join(["v1", json.dumps(about), json.dumps(ends)])


def initial_offsets_entry(starts: object) -> str:
    """The file in which Spark's Kafka source keeps its starting offsets. Its first byte is zero."""
    return f"\0v1\n{json.dumps(starts)}"


def parse_offset(line: str) -> dict[str, Any]:
    """The JSON in a source's line of the offset log; empty if the source has read nothing yet."""
    # Version 2 of the log puts the source's name first.
    return json.loads(line[line.index("{") :]) if "{" in line else {}


def kafka_offsets(lines: Sequence[str]) -> TopicOffsets:
    """The next offset to read in each partition. If several sources read one, it is the lowest."""
    found: TopicOffsets = {}
    for offset in map(parse_offset, lines):
        # Only Kafka's has an object for each topic.
        if not all(isinstance(ends, dict) for ends in offset.values()):
            continue
        for topic, ends in offset.items():
            known = found.setdefault(topic, {})
            for partition, end in ends.items():
                known[int(partition)] = min(end, known.get(int(partition), end))
    return found


def write_memory_checkpoint(folder: Path, identity: str, next_id: int) -> None:
    """Fill a local folder, so that a query on an empty MemoryStream continues with this query id and batch id."""
    files = {"metadata": json.dumps({"id": identity})}
    if next_id > 0:
        # -1 is the offset of an empty MemoryStream.
        entry = offsets_entry(-1, processing_ms=0, conf={})
        files |= {f"offsets/{number}": entry for number in range(max(0, next_id - 2), next_id)}
        files[f"commits/{next_id - 1}"] = COMMIT_ENTRY
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def is_committed(folder: Path, batch: int) -> bool:
    """Whether the checkpoint in a local folder has committed this batch."""
    return (folder / "commits" / str(batch)).exists()


def local_entry(checkpoint: Path, batch_id: int) -> list[Any]:
    """A batch's entry in the offset log of a local checkpoint: its metadata, and then each source's end offsets."""
    lines = (checkpoint / "offsets" / str(batch_id)).read_text().splitlines()
    return [json.loads(line[line.index("{") :]) for line in lines if "{" in line]
