"""A query of a stored script, as a command finds it when it runs that script without starting anything."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from pyspark.sql import DataFrame, SparkSession

from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.engine.data_errors import cause_of
from pipelines.metastore.registry import PipelineDefinition
from pipelines.scripts.compiler.planner import PlannedQuery
from pipelines.scripts.deployment.definition import QueryRecord
from pipelines.spark.errors import SPARK_ERRORS
from pipelines.spark.hadoop import Folder
from statestore.errors import InvalidConfig, RollforwardError


@dataclass(frozen=True)
class FoundQuery:
    """A query, and a session with its script's packages and settings.

    frame, planned: None if the script starts the query only after its first wait, or has a `failure` before that.
    checkpoint: the location of Spark's checkpoint; None on the engine.
    failure: Spark has rejected the script's use of some columns. A rewind may be about to restore them in a source.
    readable_states: the indexes of the copies of state that this `frame` has been found to fit.
    """

    row: PipelineDefinition
    settings: Settings
    record: QueryRecord
    session: SparkSession
    frame: DataFrame | None = None
    planned: PlannedQuery | None = None
    checkpoint: str | None = None
    failure: RollforwardError | None = None
    readable_states: set[str] = field(default_factory=set)


def require_writable_folders(found: FoundQuery, folders: Iterable[Folder]) -> None:
    """Raise `InvalidConfig` unless the query's session can write to these folders."""
    for folder in folders:
        try:
            folder.try_write()
        except SPARK_ERRORS as error:
            raise InvalidConfig(
                "a folder that the rewind changes cannot be written",
                query=found.record.name,
                folder=without_secrets(folder.url()),
                error=without_secrets(cause_of(error)),
                hint="make it writable, and repeat the command",
            ) from error
