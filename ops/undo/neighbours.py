"""Checks what a revert does to the queries that a rewind with `--query` leaves as they are."""

from collections.abc import Collection, Sequence

from ops.undo.revert import RevertPlan
from ops.undo.scripts import Scripts
from pipelines.plan.replacement import CHANGED
from pipelines.plan.sink import SQL_SINK
from pipelines.scripts.deployment.lineage import started_queries
from pipelines.undo.calls import QueryShape, Question, Session
from statestore.errors import InvalidInput


def require_neighbours_unchanged(revert: RevertPlan, rewound: Collection[str], scripts: Scripts) -> list[str]:
    """Raise `InvalidInput` if the revert changes the plan of another query, whose rows would stay wrong.

    Returns notices about the queries whose functions it may change. The leader of the `scripts` has the earlier code.
    """
    if revert.row.script is None:
        changed = (each for each in revert.changes if each.change == CHANGED and each.stages[0].kind != SQL_SINK)
        _require_none(revert, [each.query for each in changed if each.query not in rewound])
        return []
    with scripts.other_code(revert.row) as deployed:
        before = _shapes(deployed, rewound)
    after = _shapes(scripts.leader, rewound)
    # A query that the revert removes or brings back is left as it is, as by a rewind of all.
    after = {name: shape for name, shape in after.items() if name in before}
    _require_none(revert, [name for name, shape in after.items() if shape is None or shape != before[name]])
    functions = ", ".join(name for name, shape in after.items() if shape is not None and shape.calls_python)
    notice = f"the revert may change the Python functions or data of {functions} too, and the rows that those have written stay"
    return [notice] if functions else []


def _shapes(script: Session, rewound: Collection[str]) -> dict[str, QueryShape | None]:
    others = (name for name in started_queries(script.row) if name not in rewound)
    return {name: script.describe(name, Question(shape=True)).shape for name in others}


def _require_none(revert: RevertPlan, changed: Sequence[str]) -> None:
    if changed:
        raise InvalidInput(
            "the revert changes the plans of other queries, whose rows would stay as the undone code wrote them",
            queries=", ".join(changed),
            hint=f"add them with --query; or run `rollforward revert {revert.row.name} --to {revert.target.number}`, "
            "and rewind without --revert",
        )
