"""A rewind of named queries, and one that accepts differences, from each front end.

The cases that `tests/integration/ops/test_rewind_named.py` has no time for.
"""

import json
import re
from contextlib import closing
from unittest.mock import patch
from urllib.parse import parse_qs, urlsplit

import pytest
import yaml
from rollforward import Client
from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.undoing import rewind_pipeline
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from ops.operations.kinds import RewindIn, Work
from ops.undo.plan import Request
from ops.undo.rewind import rewind
from pipelines.metastore.embedded import deploy
from pipelines.metastore.recomputes import Recomputes
from pipelines.metastore.standing_warnings import StandingWarnings
from statestore.errors import InvalidInput
from tests.integration.ops.test_rewind_named import HOUR_MS
from tests.support.ops.dagster_world import instance
from tests.support.rewinding import killed_at
from tests.support.scripts import ScriptWorld
from tests.support.topic_settings import configure

__all__ = ["instance"]

SQL = """
CREATE STREAM sales (shop STRING, amount BIGINT) WITH (kafka_topic='{topic}', value_format='json');
CREATE TABLE totals AS SELECT shop, SUM(amount) AS total FROM sales {totals} GROUP BY shop;
CREATE TABLE recent AS SELECT shop, COUNT(*) AS n FROM sales WHERE ROWTIME > UNIX_TIMESTAMP() - {ms} GROUP BY shop;
"""


class Shop(ScriptWorld):
    def __init__(self, settings, name, folder):
        super().__init__(settings.model_copy(update={"tasks": 1}), name, folder)
        self.target = self.settings, self.registry, name

    @property
    def row(self):
        return self.registry.pipeline(self.name)

    def deploy_sql(self, totals=""):
        # The bad revision also adds a query, which its revert removes.
        added = "CREATE STREAM extra AS SELECT amount FROM sales;" if totals else ""
        deploy(
            SQL.format(topic=self.name, totals=totals, ms=HOUR_MS) + added, self.name, *self.target[:2], replaces=True
        )

    def sell(self, *amounts):
        self.send(*(json.dumps({"shop": "a", "amount": amount}) for amount in amounts))
        self.run_until_end()

    def value(self, table):
        (value,) = json.loads(self.records(f"{self.name}-{table}")[-1].value).values()
        return value

    def cli(self, *words):
        with patch("ops.cli.work.settings_of_here", lambda: self.settings):
            return CliRunner().invoke(app, ["rewind", self.name, *words])


@pytest.fixture
def shop(settings, unique, tmp_path):
    """Revision 2 has left the amount 7 out of `totals`."""
    made = Shop(settings, unique, tmp_path / "project")
    with closing(made.registry):
        made.deploy_sql()
        made.sell(1, 2)
        made.deploy_sql("WHERE amount < 6")
        made.sell(3, 7)
        yield made


def test_a_query_that_selects_by_the_clock_is_spared_or_accepted_by_name(shop, points, instance, monkeypatch):
    undo, recent = ("--before-revision", "2", "--revert"), f"{shop.name}.recent"
    assert f"This rewind needs --allow-differences {recent}." in " ".join(shop.cli(*undo, "--dry-run").stdout.split())
    for words, error in (
        ((), "depends on the current time"),
        (("--allow-differences", "totals"), "depends on the current time"),
        (("--allow-differences", "other.recent"), "no such query is deployed"),
        (("--query", "other"), "has no such query"),
        (("--query", "recent", "--allow-differences", "recent"), "changes the plans of other queries"),
    ):
        rejected = shop.cli(*undo, "--yes", *words)
        assert (1, True) == (rejected.exit_code, error in " ".join(rejected.stderr.split())), rejected.stderr
    assert (2, None, 6, 4) == (shop.row.revision, shop.row.rewind, shop.value("totals"), shop.value("recent"))

    with patch("ops.cli.recover.settings_of_here", lambda: shop.settings):
        rejected = CliRunner().invoke(app, ["recover", shop.name, "--query", "recent", "--to-batch", "0", "--yes"])
    assert (1, True) == (rejected.exit_code, "depends on the current time" in rejected.stderr)

    configure(shop.admin, shop.name, {"cleanup.policy": "compact"})
    assert "compaction may have deleted records" in shop.cli(*undo, "--yes", "--query", "totals").stderr
    configure(shop.admin, shop.name, {"cleanup.policy": "delete"})

    backfills, hour = Recomputes(shop.registry.engine), {"from_ms": 0, "to_ms": HOUR_MS}
    backfills.slice_done(backfills.ask(shop.name, "totals", **hour, dry_run=False), **hour, batch=None, counts={})
    with killed_at(points, "rewind.warned"):
        rewind(*shop.target, Request(before_revision=2, reverts=True, queries=("TOTALS",)))
    with pytest.raises(InvalidInput, match="another rewind is unfinished"):
        rewind(*shop.target, Request(before_revision=2, reverts=True))
    assert "Query recent is not named" in shop.cli(*undo, "--yes", "--query", "totals").stdout
    assert (3, 4) == (shop.value("totals"), shop.value("recent"))
    shop.sell(10)
    assert (23, 5) == (shop.value("totals"), shop.value("recent"))
    (owed,) = StandingWarnings(shop.registry.engine).of(shop.row)
    assert ("totals", 0, HOUR_MS) == (owed.query, owed.from_ms, owed.to_ms)
    assert Health.WARNING is verdicts(*shop.target[:2])[shop.name].health

    with patch.object(Client, "begin") as begin:
        named = {"queries": ["recent"], "allow_differences": ["recent"]}
        Client("http://unused", token="unused").rewind(shop.name, before_revision=2, dry_run=True, **named)
    plan = RewindIn(**begin.call_args.args[1]).run(Work(*shop.target))
    assert (["recent"], [recent]) == ([each["query"] for each in plan["queries"]], plan["request"]["allow_differences"])

    monkeypatch.setattr("ops.dagster.undoing.settings_now", lambda: shop.settings)
    config = {"pipeline": shop.name, "before_revision": 2, "queries": ["recent"]}
    preview = rewind_pipeline.execute_in_process({"ops": {"rewind": {"config": config}}}, instance)
    (shown,) = (
        each.step_output_data.metadata["plan"].value for each in preview.all_events if each.is_successful_output
    )
    label, link = re.search(r"\[(Confirm the rewind.*?)\]\((.*?)\)", shown).groups()
    assert "can lose rows" in label
    rewind_pipeline.execute_in_process(yaml.safe_load(parse_qs(urlsplit(link).query)["config"][0]), instance)
    assert (23, 2) == (shop.value("totals"), shop.value("recent"))
