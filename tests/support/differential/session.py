"""What the comparisons share: the Spark session of both sides, and the choice of the cases that run in CI."""

import os

import pytest

from tests.support.script_session import start_script_session

# These make Spark's checkpoints cheaper, and change no result.
_OPTIONS = {
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.streaming.checkpoint.fileChecksum.enabled": "false",
    "spark.sql.streaming.checkpointFileManagerClass": (
        "org.apache.spark.sql.execution.streaming.checkpointing.FileSystemBasedCheckpointFileManager"
    ),
}


def seeds(usual, full=None):
    """The seeds in ROLLFORWARD_SEEDS, or else `usual` and, outside CI, `full`. All are written like "0-9,39"."""
    if chosen := os.environ.get("ROLLFORWARD_SEEDS"):
        return _numbers(chosen)
    others = _numbers(full) if full else []
    return [*_numbers(usual), *(pytest.param(seed, marks=pytest.mark.full) for seed in others)]


def _numbers(text):
    spans = [span.split("-") for span in text.split(",")]
    return [number for span in spans for number in range(int(span[0]), int(span[-1]) + 1)]


def mostly_full(names, *usual):
    """Test parameters, of which only the `usual` ones run in CI."""
    assert set(usual) <= set(names)
    return [pytest.param(name, marks=() if name in usual else pytest.mark.full) for name in names]


def start_comparison_session(machine, work, jars, options=None):
    return start_script_session(machine, "differential", work, jars, _OPTIONS | (options or {}))
