"""The rewind of a whole pipeline, with SQL queries. `tests/nightly/age/test_undo.py` has the scripts."""

import json
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from ops.actions.joining import plan_join
from ops.actions.reset import reset_all
from ops.drivers import control
from ops.drivers.claims import observe
from ops.drivers.restarts import Action
from ops.drivers.supervision import Observer, decide
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from ops.undo.attempt import Attempt, locked
from ops.undo.plan import Request, RewindPlan
from ops.undo.rewind import preview, rewind, stop_for_preview
from pipelines.admin.reset import EARLIEST, Target
from pipelines.metastore.embedded import deploy, execute, metastore, set_desired_state
from pipelines.metastore.registry import RUNNING, STOPPED, Registry
from pipelines.metastore.statement import BEGIN, GenerationStep, change_generation, describe_pipeline
from pipelines.run import run_pipeline
from statestore.errors import Fenced, InvalidInput, Unavailable
from statestore.failpoints import PIPELINE_REWIND_POINTS, REWRITE_POINTS, REWRITE_UNDO_POINTS
from statestore.runtime.clock import now_ms
from tests.support.rewinding import at_point, killed_at, require_held
from tests.support.scripts import ScriptWorld
from tests.support.waiting import await_

SQL = """
CREATE STREAM sales (shop STRING, amount BIGINT) WITH (kafka_topic='{topic}', value_format='json');
CREATE TABLE totals AS SELECT shop, SUM(amount) AS total FROM sales {bug} GROUP BY shop;
CREATE STREAM copied AS SELECT amount FROM sales;
"""
BUG = "WHERE amount < 6"
UNDO = Request(before_revision=2, reverts=True, allow_repeats=True)
# SQL has no sink from which rows are removed.
STEPS = [point for point in PIPELINE_REWIND_POINTS[:-1] if point != "rewind.sink-restored"]


class Shop(ScriptWorld):
    def __init__(self, settings, name, folder):
        super().__init__(settings.model_copy(update={"tasks": 1}), name, folder)
        self.target = self.settings, self.registry, name
        self.deploy_sql()

    @property
    def row(self):
        return self.registry.pipeline(self.name)

    def deploy_sql(self, bug=""):
        deploy(SQL.format(topic=self.name, bug=bug), self.name, self.settings, self.registry, replaces=True)

    def sell(self, *amounts):
        self.send(*(json.dumps({"shop": "a", "amount": amount}) for amount in amounts))

    def total(self):
        records = self.records(f"{self.name}-totals")
        return json.loads(records[-1].value)["TOTAL"] if records else None

    def run_with_a_bug(self):
        self.sell(1, 2, 3, 4)
        self.run_until_end()
        self.deploy_sql(BUG)
        self.sell(5, 6, 7)
        control.start(*self.target)
        await_("the bug", lambda: (self.total(), len(self.records(f"{self.name}-copied"))) == (15, 7))
        control.stop(*self.target)

    def begin(self, request_id="first"):
        attempt = Attempt(self.settings, self.registry, self.row, request_id)
        attempt.begin(Request(at_ms=1))
        return attempt

    def close(self):
        control.end_drivers_of(self.settings.home, timeout_s=0)
        self.registry.close()


@pytest.fixture
def shop(settings, unique, tmp_path):
    with closing(Shop(settings, unique, tmp_path / "project")) as made:
        yield made


def test_a_stop_for_the_preview_holds_a_schedule_and_outlasts_the_rewind_of_another_pipeline(shop):
    settings, registry, name = shop.target
    shop.deploy_sql(BUG)
    other = f"{name}_up"
    deploy(SQL.format(topic=name, bug=""), other, settings, registry)
    set_desired_state(name, RUNNING, settings, registry)
    stop_for_preview(*shop.target, UNDO, lambda *_: None)
    attempt = Attempt(settings, registry, registry.pipeline(other), "upstream")
    attempt.begin(Request(at_ms=1), [shop.row])
    attempt.store(RewindPlan("id", other, Request(at_ms=1), ()))
    attempt.end()
    assert (STOPPED, True) == (shop.row.desired, shop.row.awaits_undo)

    set_desired_state(name, STOPPED, settings, registry)
    execute(describe_pipeline(name, [], {"cron": "0 * * * *", "timezone": "UTC"}, starts=False), settings)
    stop_for_preview(*shop.target, UNDO, lambda *_: None)
    assert shop.row.awaits_undo
    attempt = shop.begin()
    attempt.store(RewindPlan("id", name, Request(at_ms=1), ()))
    attempt.end()
    assert (STOPPED, False) == (shop.row.desired, shop.row.awaits_undo)


def test_nothing_starts_or_changes_a_pipeline_until_its_rewind_ends(shop, tmp_path):
    settings, registry, name = shop.target
    attempt = shop.begin()
    for blocked in (
        partial(control.launch, *shop.target),
        partial(run_pipeline, name, settings, until_end=True),
        partial(shop.deploy_sql, BUG),
        partial(reset_all, registry, settings, name, None, Target(EARLIEST), dry_run=False),
        partial(execute, change_generation(name, GenerationStep(BEGIN)), settings),
    ):
        with pytest.raises(InvalidInput, match="rewind of the pipeline is unfinished"):
            blocked()
    execute(describe_pipeline(name, [], None, starts=True), settings)
    situation = observe(settings, registry, {name: shop.row.deployed_at})[name]
    assert Action.WAIT is decide(situation, Observer(seen_s=1000)).action

    with metastore(settings) as opened:
        opened.checkpoint()
    elsewhere = settings.model_copy(update={"metastore_url": f"sqlite:///{tmp_path / 'new.db'}"})
    plan_join(elsewhere).carry_out()
    with closing(Registry(elsewhere.metastore)) as rebuilt:
        require_held(elsewhere, rebuilt, name)
    attempt.end()
    assert (RUNNING, None) == (shop.row.desired, shop.row.rewind)


def test_only_one_of_two_rewinds_goes_on(shop):
    settings, registry, name = shop.target
    set_desired_state(name, RUNNING, settings, registry)
    with locked(*shop.target), pytest.raises(Unavailable, match="another command is rewinding"):
        rewind(*shop.target, Request(at_ms=1))
    late = Attempt(settings, registry, shop.row, "late")
    first = shop.begin()
    with pytest.raises(Unavailable, match="changed while its rewind was planned"):
        late.begin(Request(at_ms=2))
    second = shop.begin("second")
    for step in (first.require_newest, first.end):
        with pytest.raises(Fenced):
            step()
    first.give_up()
    control.stop(*shop.target)
    second.end()
    assert STOPPED == shop.row.desired
    with pytest.raises(InvalidInput, match="already ended"):
        shop.begin("second")


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (Request(), "no unfinished rewind"),
        (Request(at_ms=2**42), "in the future"),
        (Request(before_revision=2), "no such revision"),
        (Request(at_ms=1), "has not run yet"),
    ],
)
def test_a_rejected_rewind_does_not_hold_the_pipeline(shop, wanted, message):
    with pytest.raises(InvalidInput, match=message):
        rewind(*shop.target, wanted)
    assert shop.row.rewind is None


def test_an_undo_that_is_killed_at_every_step_ends_with_the_right_total(shop, points):
    shop.run_with_a_bug()
    after_bug = Request(at_ms=now_ms())
    with pytest.raises(InvalidInput, match=r"would come twice.*copied"):
        rewind(*shop.target, replace(UNDO, allow_repeats=False))
    assert {2} == {each.point.revision for each in preview(*shop.target, after_bug).queries}
    # A query's own steps come before the last, at which it is restored.
    for point in (*STEPS[:-1], *REWRITE_UNDO_POINTS, *REWRITE_POINTS, STEPS[-1]):
        with killed_at(points, point):
            rewind(*shop.target, UNDO)
        require_held(*shop.target)
    with pytest.raises(InvalidInput, match="another rewind is unfinished"):
        rewind(*shop.target, after_bug)
    with at_point(points, STEPS[-1], Unavailable("an outage")), pytest.raises(Unavailable):
        rewind(*shop.target, Request())
    assert Health.FAILING is verdicts(shop.settings, shop.registry)[shop.name].health

    result = rewind(*shop.target, Request())
    assert (None, STOPPED, 3) == (result.pid, shop.row.desired, shop.row.revision)
    shop.sell(8)
    shop.run_until_end()
    assert 36 == shop.total()
    assert {1} == {each.point.revision for each in preview(*shop.target, after_bug).queries}, "an undone point"

    # After the release, only the start is left, which any supervisor makes.
    set_desired_state(shop.name, RUNNING, shop.settings, shop.registry)
    with killed_at(points, "rewind.ended"):
        rewind(*shop.target, replace(after_bug, allow_repeats=True))
    assert (10, None) == (shop.total(), shop.row.rewind)
    situation = observe(shop.settings, shop.registry, {shop.name: shop.row.deployed_at})[shop.name]
    assert Action.START is decide(situation, Observer(seen_s=1000)).action
    control.launch(*shop.target)
    await_("the replay", lambda: shop.total() == 36)
