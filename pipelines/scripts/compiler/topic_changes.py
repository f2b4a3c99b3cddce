"""Applies `failOnDataLoss` to the topics that a replacement adds or removes. Spark would fail only when it runs."""

from __future__ import annotations

from pipelines.plan.stage import Stage
from pipelines.plan.subscriptions import Subscriptions
from pipelines.scripts.compiler.query import CompiledQuery
from statestore.errors import InvalidConfig, InvalidInput
from statestore.kafka.admin import Admin


def accepts_loss(compiled: CompiledQuery) -> bool:
    """Whether all sources of the query set `failOnDataLoss` to false."""
    return not any(_fails_on_loss(compiled, number) for number in range(len(compiled.source_options)))


def require_no_loss(deployed: Stage, compiled: CompiledQuery, admin: Admin, *, is_revert: bool) -> None:
    """Raise unless the query with this first stage may go on with the topics of its new version.

    A revert may remove topics, since nobody can add the option to stored code.
    """
    stage = compiled.stages[0][0]
    if not Subscriptions.of(stage).continue_from(Subscriptions.of(deployed)):
        # The metastore rejects it.
        return
    for number, each in deployed.read_inputs.items():
        if number not in stage.read_inputs and _fails_on_loss(compiled, number) and not is_revert:
            raise InvalidInput(
                "the new version no longer reads a topic, which counts as data loss",
                query=stage.query,
                topic=each.topic,
                hint="to continue without it, set failOnDataLoss=false on that source, as on Spark",
            )
    for number in sorted(stage.read_inputs.keys() - deployed.read_inputs.keys()):
        name = stage.inputs[number].topic
        topic = admin.describe([name]).get(name)
        if topic is None:
            hint = "create it, or correct the script's `subscribe` option"
            raise InvalidConfig("source topic does not exist", topic=name, hint=hint)
        # A topic that comes back may still have its offsets. The driver checks those.
        is_new = number >= len(deployed.inputs)
        if is_new and not accepts_loss(compiled) and any(admin.begins(name, partitions=topic.partitions).values()):
            raise InvalidInput(
                "an added topic is read from its beginning, and its first records were deleted",
                query=stage.query,
                topic=name,
                hint="to begin with the oldest records that it has, set failOnDataLoss=false on the query's sources",
            )


def _fails_on_loss(compiled: CompiledQuery, number: int) -> bool:
    return compiled.source_options[number].get("failondataloss", "").lower() != "false"
