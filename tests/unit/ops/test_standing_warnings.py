"""A warning about wrong rows stands in every view until backfills cover its range, or it is dismissed."""

import json
import shlex
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.deployed import deployed
from ops.dagster.status import job_metadata, running_check
from ops.machine.environment import settings_now
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.standing_warnings import LOST_CHECKPOINT, OWED_BACKFILL, StandingWarning, StandingWarnings
from tests.support.ops.dagster_world import living_driver, world
from tests.support.ops.status_views import plain

__all__ = ["living_driver", "world"]
HOUR = 3_600_000
LOST = StandingWarning("cities", LOST_CHECKPOINT, "Records were skipped.")


def owed(start, end, **options):
    return StandingWarning("cities", OWED_BACKFILL, "A backfill is undone.", start * HOUR, end * HOUR, options)


@pytest.fixture
def shop(world):
    world.deploy("shop")
    return world.registry.pipeline("shop")


@pytest.fixture
def warnings(world):
    return StandingWarnings(world.registry.engine)


def backfill(world, start, end, *, dry_run=False, counts=None, query="cities", **options):
    rows, bounds = Recomputes(world.registry.engine), {"from_ms": start * HOUR, "to_ms": end * HOUR}
    request = rows.ask("shop", query, **bounds, dry_run=dry_run, options=options)
    rows.slice_done(request, **bounds, batch=1, counts=counts or {})


def command(*words):
    return CliRunner().invoke(app, list(words))


def test_a_warning_is_stored_once_and_touching_ranges_become_one(shop, warnings):
    for each in (LOST, owed(1, 2), LOST, owed(5, 6), owed(2, 3), owed(1, 2)):
        warnings.add(shop, each)
    assert [LOST, owed(5, 6), owed(1, 3)] == warnings.of(shop)


def test_backfills_end_a_warning_once_they_cover_its_range(world, shop, warnings):
    warnings.add(shop, owed(1, 4))
    warnings.add(shop, LOST)
    backfill(world, 2, 3)
    assert [owed(1, 2), LOST, owed(3, 4)] == warnings.of(shop)
    backfill(world, 0, 9)
    assert [LOST] == warnings.of(shop)


@pytest.mark.parametrize(
    "other",
    [
        {"dry_run": True},
        {"query": "other"},
        {"destination": "elsewhere"},
        {"time_column": "paid_at"},
        {"counts": {"expired": 1}},
        {"counts": {"ambiguous": 1}},
    ],
)
def test_a_backfill_that_does_not_correct_those_rows_ends_no_warning(world, shop, warnings, other):
    warnings.add(shop, owed(1, 2))
    backfill(world, 1, 2, **other)
    assert [owed(1, 2)] == warnings.of(shop)


def test_the_command_of_a_warning_has_the_backfills_options_quoted():
    line = owed(1, 2, destination="parquet:/a b;c", current_tables=True).backfill_command("shop")
    assert ["--to", "1970-01-01T02:00", "--into", "parquet:/a b;c", "--current-tables"] == shlex.split(line)[-5:]


def test_a_pipeline_that_is_deployed_anew_has_none_of_the_old_warnings(shop, warnings):
    warnings.add(shop, LOST)
    assert [] == warnings.of(replace(shop, deployed_at=shop.deployed_at + 1))


def test_status_and_dagster_warn_until_each_is_dismissed(world, living_driver, warnings):
    world.deploy("shop", desired="running")
    world.driver_row("shop", living_driver)
    shop = world.registry.pipeline("shop")
    warnings.add(shop, owed(1, 2))
    warnings.add(shop, LOST)
    first, second = (str(each.id) for each in warnings.of(shop))

    verdict = verdicts(settings_now(), world.registry)["shop"]
    assert (Health.WARNING, "Running, with rows to repair") == (verdict.health, verdict.headline)
    assert not running_check(verdict)["passed"]
    for shown in (command("status", "shop").stdout, job_metadata(deployed(shop), verdict)["warnings"].value):
        assert "rollforward backfill shop --query cities --from 1970-01-01T01:00" in plain(shown)
        assert f"Records were skipped. End this warning with rollforward dismiss shop {second}" in plain(shown)

    assert 1 == command("dismiss", "shop", first, "999").exit_code
    dismissed = json.loads(command("dismiss", "shop", first, "--json").stdout)["dismissed"]
    assert ([OWED_BACKFILL], [LOST]) == ([each["kind"] for each in dismissed], warnings.of(shop))
    assert 0 == command("dismiss", "shop").exit_code
    assert Health.OK == verdicts(settings_now(), world.registry)["shop"].health


def test_a_stopped_pipeline_warns_too(world, shop, warnings):
    warnings.add(shop, LOST)
    assert Health.WARNING == verdicts(settings_now(), world.registry)["shop"].health
