"""Finds the dead letters at which the replay of a rewind would stop, because its revision does not make such letters."""

from pipelines.config.settings import Settings
from pipelines.metastore.deploy import DeployedStage
from pipelines.metastore.registry import PipelineDefinition
from pipelines.operators.dead_letters import LATE
from pipelines.operators.stopping import stops_query
from pipelines.plan.on_error import BAD_RECORD_ONLY, STOP
from pipelines.reads.dead_letters import Letter, is_closed, read_letters
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.on_error import on_error_of
from statestore.log.batch_log import slot_of
from statestore.snapshots.points import RestorePoint


def set_aside_notes(
    settings: Settings, row: PipelineDefinition, stages: list[DeployedStage], point: RestorePoint
) -> list[str]:
    """The plan's note for the query with these stages, if it needs one. `row` is the definition that will replay."""
    if row.script is None or not stages:
        return []
    on_error = on_error_of(Script.from_json(row.script), settings)
    if on_error not in (BAD_RECORD_ONLY, STOP):
        return []
    first = stages[0]
    stopping = (
        each
        for each in read_letters(row, settings.kafka_config(), cache_home=settings.home)
        if each["query"] == first.stage.query
        and not (is_closed(each) or each["reason"].startswith(LATE))
        and stops_query(on_error, each["reason"])
        and _is_read_again(each, first, point)
    )
    if (oldest := next(stopping, None)) is None:
        return []
    count = 1 + sum(1 for _ in stopping)
    letters = "1 dead letter" if count == 1 else f"{count:,} dead letters"
    return [
        f"the first pass made {letters}{_place(oldest)}, and the replay stops there unless its code handles such "
        "rows; to make dead letters of them again, deploy that code with --replace --on-error dead-letter"
    ]


def _is_read_again(letter: Letter, first: DeployedStage, point: RestorePoint) -> bool:
    if letter["source_offset"] is None:
        # It has the processing time of its batch.
        return bool(letter["time_ms"] >= point.at_ms)
    numbers = [number for number, each in first.stage.read_inputs.items() if each.topic == letter["source_topic"]]
    starts = (point.stages[0].offset_of(slot_of(number, letter["source_partition"])) for number in numbers)
    return any(letter["source_offset"] >= start for start in starts)


def _place(letter: Letter) -> str:
    if letter["source_offset"] is None:
        return ""
    return f" (from {letter['source_topic']}, partition {letter['source_partition']}, offset {letter['source_offset']})"
