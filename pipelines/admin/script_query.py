"""A query of a stored script, as a command finds it when it runs that script without starting anything."""

from __future__ import annotations

from dataclasses import dataclass

from pyspark.sql import DataFrame, SparkSession

from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.scripts.deployment.definition import QueryRecord


@dataclass(frozen=True)
class FoundQuery:
    """A query, and a session with its script's packages and settings.

    frame, planned: None if the script starts the query only after its first wait.
    checkpoint: the location of Spark's checkpoint; None on the engine.
    """

    row: PipelineDefinition
    settings: Settings
    record: QueryRecord
    session: SparkSession
    frame: DataFrame | None = None
    planned: PlannedQuery | None = None
    checkpoint: str | None = None
