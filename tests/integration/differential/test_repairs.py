"""A repair is rejected and changes nothing, or every sink ends as in a run without the incident.

Which of the two must happen follows from the shapes of the queries. ROLLFORWARD_SEEDS=0-99 runs those generated
histories in place of the usual ones.
"""

from dataclasses import replace
from functools import partial
from pprint import pprint

import pytest

from ops.undo.plan import Request
from pipelines.metastore.standing_warnings import OWED_BACKFILL
from tests.support.differential.session import seeds, start_comparison_session
from tests.support.repairs.histories import (
    ROUNDS,
    START_S,
    USUAL_SEEDS,
    history_of,
)
from tests.support.repairs.lake import Lake
from tests.support.repairs.shapes import (
    ADDS_COLUMN,
    CHANGING,
    DELTA,
    HOUR_S,
    REWIND,
    Record,
)
from tests.support.sinks import DELTA_OPTIONS, delta_jars
from tests.support.waiting import await_
from tests.support.warm_scripts import WarmScripts

ALL_HOURS = range(ROUNDS + 1)
# It closes every window of the rounds.
NEXT_DAY = (Record(START_S + 24 * HOUR_S, "a", 2),)


@pytest.fixture(scope="module")
def session(machine, tmp_path_factory):
    options = {
        **DELTA_OPTIONS,
        "spark.sql.codegen.wholeStage": "false",
        # Idle queries would take the CPU from the others.
        "spark.sql.streaming.pollingDelay": "250ms",
        "spark.sql.streaming.stateStore.providerClass": (
            "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
        ),
    }
    return start_comparison_session(machine, tmp_path_factory.mktemp("spark"), delta_jars(), options)


@pytest.fixture
def started(session, settings, unique, tmp_path):
    """A function that deploys and starts some queries, and returns their `Lake`."""
    settings = settings.model_copy(update={"tasks": 2, "batch_interval_s": 0.2, "metrics": False})

    def start(*queries):
        lake = Lake(scripts, session, settings, unique, tmp_path, queries)
        lake.begin()
        return lake

    with WarmScripts(settings) as scripts:
        yield start


def is_done(lake, repair, reasons):
    """Make a repair. It must be rejected if there are `reasons` against it, and accepted otherwise."""
    if reasons:
        lake.require_rejected(repair, reasons)
    else:
        repair()
    return not reasons


def rewind_culprits(lake, history):
    """Rewind the pipeline, or if that is rejected, only the queries with the bug. Returns whether they are rewound."""
    if history.is_stopped:
        lake.stop()
    promises = tuple(map(lake.promise, history.promised))
    for names in ((), history.culprits):
        request, reasons = (
            Request(before_revision=2, reverts=history.reverts, queries=names, writes=promises),
            history.against_rewind(names),
        )
        if not reasons and any(history.queries[each].needs_downstream for each in history.culprits):
            lake.require_rejected(partial(lake.rewind, request), ["stream from the sink", "--downstream"])
        request = replace(request, downstream=True)
        if not reasons and history.to_allow:
            lake.require_rejected(partial(lake.rewind, request), [*history.to_allow.values(), "--allow-differences"])
        request = replace(request, allow_differences=tuple(history.to_allow))
        if is_rewound := is_done(lake, partial(lake.rewind, request), reasons):
            break
    if history.is_stopped:
        lake.start()
    lake.catch_up()
    owing = [history.backfilled[0]] if is_rewound and history.backfilled else []
    await_("the readers' warnings to end", lambda: all(each.kind == OWED_BACKFILL for each in lake.warnings()))
    assert owing == [each.query for each in lake.warnings()]
    lake.run_owed_backfills()
    return is_rewound


def repair_culprits(lake, history):
    """Repair as the history says, and with backfills if its rewinds are rejected. Returns the repaired queries."""
    if not history.reverts:
        lake.replace({})
    if history.repair == REWIND and rewind_culprits(lake, history):
        return history.culprits
    if history.reverts:
        lake.replace({})
    return [
        name
        for name in history.to_backfill
        if is_done(lake, partial(lake.backfill, name, ALL_HOURS), history.against_backfill(name))
    ]


@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
def test_a_generated_repair_is_exact_or_rejected(started, seed):
    history = history_of(seed)
    pprint(history, width=200)
    lake = started(*history.queries.values())
    for records in history.rounds[:2]:
        lake.process(records)

    definitions = {name: lake.definition(name) for name, _ in history.redefinitions}
    lake.replace(dict.fromkeys(history.culprits, history.bug), history.redefinitions)
    if history.backfilled:
        query, hour = history.backfilled
        lake.backfill(query, range(hour, hour + 1))
    if any(each.joins == CHANGING for each in history.queries.values()):
        lake.add_shops(CHANGING, {"d": "south"})
    for records in history.rounds[2:4]:
        lake.process(records)
        for name in history.shared:
            lake.share(name)
    assert all(lake.definition(name) != before for name, before in definitions.items())
    assert all(lake.rows(name) != lake.right_rows(name) for name in history.culprits if name not in definitions)

    repaired = repair_culprits(lake, history)
    assert [] == lake.warnings()

    for records in (*history.rounds[4:], NEXT_DAY):
        lake.process(records)
    wrong = set(history.culprits) - set(repaired)
    lake.require_right([name for name, query in history.queries.items() if not wrong & {name, query.upstream}])
    for name, redefinition in history.redefinitions:
        types, partitions = definitions[name]
        stays = redefinition == ADDS_COLUMN and history.queries[name].sink == DELTA
        assert (types | ({"note": "string"} if stays else {}), partitions) == lake.definition(name)
