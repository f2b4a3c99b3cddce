"""Says what `recover --at` and `--to-batch` would repeat or lose, with the checks of a rewind. It changes nothing.

To those checks, a past batch is a restore point that has no mark of its sink, since this command removes no rows.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ops.actions.replace import current_body
from ops.machine.environment import Progress
from ops.mailbox import client, tables
from ops.terminal.output import counted
from ops.undo.downstream import Member
from ops.undo.plan import Request, RewindPlan
from ops.undo.plan_text import effect_lines
from ops.undo.scripts import Scripts
from ops.undo.stale_keys import note_stale_keys, undone_revisions
from pipelines.admin.past_commit import Rewound
from pipelines.config.settings import Settings
from pipelines.metastore.deploy import deployed_chains
from pipelines.metastore.registry import Registry
from pipelines.reads.as_of import past_version
from pipelines.scripts.deployment.lineage import resolve_queries
from pipelines.undo.calls import Recovery
from pipelines.undo.queries import RewindableQuery
from pipelines.undo.query_plan import Difference, QueryPlan
from statestore.errors import InvalidInput
from statestore.log.batch_log import RollbackPoint
from statestore.snapshots.points import INTERVAL, RestorePoint

_OTHER_SQL = "other SQL may have written keys since that batch, which stay in its table; a rewind deletes them"


@dataclass(frozen=True)
class RecoveryPlan:
    """The batch to which each query would go back, and the `effects` of that."""

    targets: Sequence[Rewound]
    effects: RewindPlan

    def lines(self) -> list[str]:
        """The plan in sentences."""
        lines = []
        for target, query in zip(self.targets, self.effects.queries, strict=True):
            place = "its start" if target.batch < 0 else f"batch {target.batch}"
            again = counted(target.offsets_again, "offset")
            lines += [f"Query {target.query} goes back to {place}, and reads {again} again.", *effect_lines(query)]
        return lines

    def require_same(self, confirmed: RecoveryPlan) -> None:
        """Raise `InvalidInput` if this is not the plan that the user has confirmed."""
        if (self.targets, self.effects.fingerprint) != (confirmed.targets, confirmed.effects.fingerprint):
            hint = "repeat the command"
            raise InvalidInput("the pipeline has changed since the preview", pipeline=self.effects.pipeline, hint=hint)

    def to_json(self, done: Sequence[Rewound]) -> dict[str, Any]:
        """The plan, with each query's result."""
        queries = [
            {**result.to_json(), "sink": query.sink.to_json(), "differences": [d._asdict() for d in query.differences]}
            for result, query in zip(done, self.effects.queries, strict=True)
        ]
        return {"queries": queries, "repeats": self.effects.repeats, "differs": self.effects.differs}


def plan_recovery(
    settings: Settings,
    registry: Registry,
    pipeline: str,
    targets: Sequence[Rewound],
    request: Request,
    on_progress: Progress,
) -> RecoveryPlan:
    """The plan for the `targets` of a dry run. Of the `request`, only what it allows counts."""
    row, batches = registry.pipeline(pipeline), {each.query: each.batch for each in targets}
    accepted = resolve_queries(registry.pipelines(), row.name, request.allow_differences)
    if settings.agent and row.script is not None:
        # The script runs for these checks, and its files and variables are on the agent's machine.
        pairs = list(batches.items())
        found = client.ask_group(registry, settings.agent, tables.PLAN_RECOVERY, row.name, on_progress, batches=pairs)
        queries, remains = tuple(map(QueryPlan.from_json, found["queries"])), found["remains"]
    else:
        queries, remains = query_plans(settings, registry, row.name, batches, on_progress)
    request = replace(request, allow_differences=accepted)
    return RecoveryPlan(
        targets, RewindPlan("", row.name, request, queries, revision=row.revision, remains=tuple(remains))
    )


def query_plans(
    settings: Settings, registry: Registry, pipeline: str, batches: Mapping[str, int], on_progress: Progress
) -> tuple[tuple[QueryPlan, ...], list[str]]:
    """What becomes of the rows of these queries if each goes back to its batch, and what remains of the script's writes.

    A script runs on this machine.
    """
    row = registry.pipeline(pipeline)
    chains, plans = deployed_chains(row), []
    with Scripts(settings, registry, row.name, on_progress) as scripts:
        for name, batch in batches.items():
            query = RewindableQuery(settings, registry, row, name, chains[name])
            check = Recovery(current_body(settings, registry, row.name), _as_point(query, batch))
            member = Member(query, plan=scripts.leader.check(name, check).plan)
            note_stale_keys(member, scripts)
            assert member.plan is not None
            plans.append(_with_stale_sql_keys(query, member.plan))
    return tuple(plans), [left for each in scripts.processes for left in each.remains]


def _as_point(query: RewindableQuery, batch: int) -> RestorePoint:
    """A past batch, with the offsets of the first stage. Its revision is that of the last real point up to it."""
    with past_version(query.stages[0], query.settings, batch=batch, store=False) as version:
        position, at_ms = RollbackPoint(batch, {}, version.cut.ends()), version.cut.committed_ms()
    earlier = [each for each in query.points if each.batch <= batch]
    revision, reason = (earlier[-1].revision, earlier[-1].reason) if earlier else (0, INTERVAL)
    # Compaction may have removed the batch's time. An earlier one makes the checks only stricter.
    at_ms = at_ms or (earlier[-1].at_ms if earlier else int(query.row.deployed_at * 1000))
    return RestorePoint(query.name, at_ms, batch, revision, reason, (position,))


def _with_stale_sql_keys(query: RewindableQuery, plan: QueryPlan) -> QueryPlan:
    """Only the replay corrects the table of a plain aggregation, so it has to write all keys of the first pass."""
    last = query.stages[-1]
    if last.sql is None or last.stage.stateless:
        return plan
    driver = query.registry.driver(query.row.name)
    revisions = undone_revisions(query.row, plan.point, query.points, (driver and driver.revision) or 0)
    if revisions is not None and len({each.code for each in revisions}) == 1:
        return plan
    return replace(plan, differences=(*plan.differences, Difference(query.full_name, _OTHER_SQL)))
