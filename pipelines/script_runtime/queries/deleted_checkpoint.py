"""Notices that the checkpoint of a query on the engine was deleted. On Spark that makes a query start afresh.

The engine has its offsets and state in Kafka, so it would silently continue. An empty location therefore gets a marker
file, and the script's folder on this machine records that it has one. That record holds only until the machine or the
container restarts, because a local location may be lost then without anybody's intent.
"""

from __future__ import annotations

import psutil
import structlog
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from pipelines.config.settings import Settings
from pipelines.delivery.base import without_secrets
from pipelines.delivery.hadoop import OWN_FOLDER, Folder
from pipelines.delivery.stage import identity_of
from pipelines.host.processes import started_of
from pipelines.metastore.deploy import DeployedStage, log_of
from pipelines.operators.base import TRIGGER
from pipelines.scripts.compiler.offsets import named_start
from pipelines.scripts.compiler.planner import PlannedQuery, own_checkpoint
from pipelines.scripts.deployment.variables import script_folder
from statestore.errors import InvalidInput

log = structlog.get_logger()


def require_checkpoint(session: SparkSession, planned: PlannedQuery, first: DeployedStage, settings: Settings) -> None:
    """Raise `InvalidInput` if the query's checkpoint location was emptied, unless the query has been reset since."""
    location = own_checkpoint(session, planned.writer)
    if location is None:
        return
    record = script_folder(settings.home, first.pipeline) / f"checkpoint-{identity_of(first.identity)}"
    try:
        folder = Folder(session, location)
        seen = identity_of(folder.url(), f"{started_of(1):.0f}")
        # `rm folder/*` leaves Hadoop's hidden checksum files.
        if all(name.startswith(".") for name in folder.names("")):
            if record.exists() and record.read_text() == seen and _has_run(first, settings):
                raise _deleted(planned, first.pipeline, folder)
            # The location may be the folder of a file sink, which also keeps files in ours.
            folder.write(f"{OWN_FOLDER}/checkpoint")
    except (Py4JJavaError, PySparkException, psutil.Error):
        # The engine itself does not need the location.
        log.warning("cannot check whether the checkpoint was deleted", query=first.stage.query)
        return
    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_text(seen)


def _has_run(first: DeployedStage, settings: Settings) -> bool:
    """Whether the query has planned a trigger since its deploy, or since its last reset or rewind."""
    newest = log_of(first, settings).driver_log(uncommitted=True).planned
    return newest is not None and TRIGGER in newest.marks


def _deleted(planned: PlannedQuery, pipeline: str, folder: Folder) -> InvalidInput:
    assert planned.compiled is not None
    name = planned.record.name
    start = named_start(planned.compiled.source_options) or "earliest"
    return InvalidInput(
        "the query's checkpoint was deleted, but its offsets and state are still in Kafka",
        query=name,
        location=without_secrets(folder.url()),
        hint=f"to start afresh, run `rollforward stop {pipeline} && rollforward reset {pipeline} --query {name} "
        f"--to {start} --yes`; to continue instead, put any file into the location; then start the pipeline",
    )
