"""Says what harm it does if a query that has run on Spark starts again on an empty checkpoint."""

from __future__ import annotations

import json
from collections.abc import Mapping

from pyspark.sql import DataFrame, SparkSession

from pipelines.delivery.delta_log import delta_table
from pipelines.delivery.formats import CommitLog, sink_format
from pipelines.delivery.guarantees import is_file_format
from pipelines.delivery.hadoop import Folder, table_format
from pipelines.delivery.local_paths import written_location
from pipelines.delivery.writer import Writer
from pipelines.scripts.compiler.catalyst import jvm
from pipelines.scripts.compiler.catalyst.sources import has_state, stream_sources
from pipelines.scripts.compiler.latest import LATEST_OFFSET
from pipelines.scripts.compiler.offsets import named_start
from pipelines.scripts.deployment.definition import LATEST


def harm_of_new_start(frame: DataFrame, writer: Writer) -> str:
    """The harm, as the predicate of a sentence about the start; empty if there is none."""
    skips = [_skips_input(name, options) for name, options in stream_sources(frame)]
    harms = []
    if any(skips):
        harms.append("skips the records that the query has not read yet")
    if has_state(jvm.analyzed(frame)):
        harms.append("begins without the query's state")
    if _may_hold_rows(frame.sparkSession, writer):
        harms.append(
            "writes into a sink that holds its rows" if all(skips) else "writes rows again that its sink holds"
        )
    return ", and ".join(harms)


def _skips_input(name: str, options: Mapping[str, str]) -> bool:
    """Whether a source without a checkpoint begins at its end. An unknown one may."""
    if name == "kafka":
        return named_start([options]) == LATEST or _names_latest(options.get("startingoffsets", ""))
    if name == "delta":
        return options.get("startingversion", "").strip().lower() == LATEST
    return name != "iceberg" and not is_file_format(name)


def _names_latest(starting_offsets: str) -> bool:
    by_topic = json.loads(starting_offsets) if starting_offsets.lstrip().startswith("{") else {}
    return any(LATEST_OFFSET in offsets.values() for offsets in by_topic.values())


def _may_hold_rows(session: SparkSession, writer: Writer) -> bool:
    """False only for a Delta table or a folder that is empty or gone."""
    log = sink_format(writer.format if writer.table is None else table_format(session, writer.table, writer.format)).log
    if log not in (CommitLog.DELTA, CommitLog.FILES):
        return True
    if not (path := written_location(session, writer.format, writer.options.get("path", ""), writer.table)):
        return True
    # As for Spark's readers, a name that begins with one of these is no data, unless it is a partition's.
    if all(name.startswith(("_", ".")) and "=" not in name for name in Folder(session, path, writer.options).names("")):
        return False
    is_table = log is CommitLog.DELTA and delta_table(session, path=path) is not None
    return not is_table or not session.read.format("delta").load(path).isEmpty()
