"""Keeps a pipeline from running once Spark has continued from a checkpoint that was exported from it.

Both would then write the results of the same records.
"""

from __future__ import annotations

import re

import structlog
from pyspark.sql import SparkSession

from pipelines.checkpoint.export import has_spark_continued
from pipelines.config.masking import without_secrets
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.deployment.definition import STATE, Script
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder
from statestore.errors import InvalidInput, Unavailable

log = structlog.get_logger()
# Hadoop's errors for a bucket that is gone, or is no longer ours. They must not stop the pipeline for good.
_GONE = re.compile(r"\b(UnknownStore|AccessDenied)Exception\b")


def require_not_continued(session: SparkSession, planned: PlannedQuery, pipeline: str, script: Script) -> None:
    """Raise `InvalidInput` if Spark has planned a batch in an exported checkpoint of any of the script's queries.

    It looks where they were exported to, and at the own location of the query `planned`, to which one may have been moved.
    Raises `Unavailable` during an outage of that storage.
    """
    current = {each.name for each in script.queries}
    for query, exported_to, query_id in script.exports:
        own = own_checkpoint(session, planned.writer) if query == planned.record.name else None
        for location in filter(None, (exported_to, own) if query in current else ()):
            try:
                has_continued = has_spark_continued(Folder(session, location), query_id)
            except SPARK_ERRORS as error:
                message = "cannot check whether Spark has continued from an exported checkpoint"
                if not _GONE.search(str(error)):
                    hint = "the pipeline starts when that storage answers"
                    raise Unavailable(message, query=query, location=without_secrets(location), hint=hint) from error
                log.warning(message, query=query)
                continue
            if has_continued:
                raise InvalidInput(
                    "Spark has continued from the query's exported checkpoint, so the pipeline would repeat its rows",
                    query=query,
                    location=without_secrets(location),
                    hint=f"to come back, stop the Spark job, run `rollforward drop {pipeline}`, and deploy with "
                    f"--start-from {STATE}; to discard Spark's progress instead, delete that checkpoint",
                )
