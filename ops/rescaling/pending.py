"""Describes a rescale, an import or a rewind that has begun and not ended.

The metastore does not know whether its command still runs, so the description covers both cases.
"""

from dataclasses import asdict, dataclass
from typing import Any

from pipelines.metastore.registry import PipelineDefinition
from pipelines.plan.stage import stage_from_json

RESCALE, IMPORT, REWIND = "rescale", "import", "rewind"


@dataclass(frozen=True)
class PendingChange:
    """An unfinished `operation`: "rescale", "import" or "rewind".

    `tasks` is the new number, until a rescale has switched to it. `text` says what the user can do.
    """

    operation: str
    tasks: int | None
    text: str

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def pending_change(row: PipelineDefinition) -> PendingChange | None:
    """The rescale, import or rewind of the pipeline that is under way or was interrupted; None if there is none."""
    start, unless = f"`rollforward start {row.name}`", "is under way or was interrupted. If its command has ended,"
    if row.rewind is not None:
        fate = (
            "has failed. Fix the cause, then"
            if row.rewind["has_failed"]
            else "is unfinished. If its command has ended,"
        )
        text = f"A rewind {fate} finish it with `rollforward rewind {row.name}`. Until then the pipeline cannot start."
        return PendingChange(REWIND, None, text)
    if not row.next_queries:
        text = f"A rescale has stopped the pipeline and not started it again. If its command has ended, run {start}."
        return PendingChange(RESCALE, None, text) if row.resumes else None
    old = {stage.name: stage.tasks for stage in (stage_from_json(each["plan"]) for each in row.queries)}
    new = [stage_from_json(each["plan"]) for each in row.next_queries]
    tasks = next((stage.tasks for stage in new if stage.tasks != old.get(stage.name)), None)
    if tasks is None:
        return PendingChange(IMPORT, None, f"An import of Spark's state {unless} repeat the `rollforward deploy`.")
    again = f"`rollforward rescale {row.name} --tasks {tasks}`"
    text = f"A rescale to {tasks} tasks {unless} run {again}, or {start} to keep the old tasks."
    return PendingChange(RESCALE, tasks, text)
