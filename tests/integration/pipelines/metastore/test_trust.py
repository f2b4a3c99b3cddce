"""Which machines are members of a service, and which definitions they run, on a real command log."""

import os
import socket
from contextlib import closing
from dataclasses import replace

import orjson
import pytest
from sqlalchemy import text
from typer.testing import CliRunner

from ops.actions.joining import plan_join
from ops.cli.main import app
from ops.doctor.examine import authentication
from ops.drivers.claims import observe
from ops.drivers.own_drivers import is_of_home
from ops.drivers.restarts import Action
from ops.drivers.supervision import Observer, decide
from ops.local_stack.stop import stop_pipelines
from ops.observability.states import Health
from ops.observability.verdict import verdicts
from pipelines.host.processes import started_of
from pipelines.metastore import trust
from pipelines.metastore.command import CODE, PIPELINE, drop, put
from pipelines.metastore.embedded import execute, metastore, refresh
from pipelines.metastore.membership import IDENTITY, NotAMember
from pipelines.metastore.projection import AuthenticatedSnapshot, Snapshot
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import drop_pipeline, report_java, start_pipeline, stop_pipeline
from pipelines.metastore.trust_table import Authenticity, NotAuthenticated
from pipelines.run import run_pipeline
from statestore.errors import InvalidConfig
from tests.support.command_log.fixtures import KEY, script
from tests.support.command_log.forging import forge, logged

OTHER_KEY = "another key, which is just as long as the first"


@pytest.fixture
def machine_of(service, tmp_path):
    """Makes the settings of a machine with its own home. It has no key unless it is given one."""

    def make(name, key="", **changed):
        return service.model_copy(update={"home": tmp_path / name, "variables_key": key, **changed})

    return make


def definition(settings, name):
    assert refresh(settings) is None
    with closing(Registry(settings.metastore)) as registry:
        return registry.pipeline(name)


def verdict(settings, name):
    refresh(settings)
    with closing(Registry(settings.metastore)) as registry:
        return verdicts(settings, registry)[name]


def doctors_errors(settings):
    with closing(Registry(settings.metastore)) as registry:
        return [finding.text for finding in authentication(registry)]


def run_here(settings, name):
    """Mark the pipeline as running, with this process as its driver."""
    execute(start_pipeline(name), settings)
    with closing(Registry(settings.metastore)) as registry:
        registry.driver_started(name, pid=os.getpid(), process_started=0.0, host="elsewhere")
        registry.driver_seen(name, pid=os.getpid(), process_started=0.0, host="elsewhere", state="running")


def replacement(name):
    """A replacement that adds a query."""
    first = script(name)
    added = "CREATE TABLE sums AS SELECT auction, SUM(price) AS n FROM bids GROUP BY auction EMIT CHANGES;"
    return replace(first, text=f"{first.text}\n{added}", replaces=True)


def in_log(settings, kind, name):
    return orjson.loads(logged(settings).definitions[kind, name].body)


def forge_replacement(settings, name):
    forge(settings, put(PIPELINE, name, in_log(settings, PIPELINE, name) | {"sql": "-- forged", "revision": 9}))


def test_a_stranger_writes_nothing_and_fences_nobody(machine_of, unique, tmp_path):
    production, laptop = machine_of("production"), machine_of("laptop")
    execute(script(unique), production)
    with metastore(production) as opened, closing(opened.log.producer()) as writer, metastore(laptop) as strange:
        writer.init()
        writer.begin()
        strange.refresh()
        strange.backup(tmp_path / "backup")
        for attempt in (
            lambda: strange.execute(start_pipeline(unique)),
            lambda: strange.execute(script(f"{unique}_own")),
            lambda: strange.outcome("key"),
            strange.checkpoint,
            strange.restore_from_here,
            lambda: strange.restore_backup(tmp_path / "backup"),
            lambda: run_pipeline(unique, laptop, until_end=True),
        ):
            with pytest.raises(NotAMember, match=r"set `service` to another name.*rollforward join"):
                attempt()
        strange.identify()
        opened.log.produce(writer, b"of the writer that was not fenced", "key", lambda _offset: None)
        writer.commit()
    assert 2 == logged(production).head.sequence
    assert "Read-only here" == verdict(laptop, unique).headline
    assert ["not a member" in each for each in doctors_errors(laptop)] == [True]


def test_a_stranger_gets_a_service_of_its_own_by_changing_only_that_setting(machine_of, unique):
    production, laptop = machine_of("production"), machine_of("laptop")
    execute(script(unique), production)
    refresh(laptop)
    own = machine_of("laptop", service=f"{laptop.service}_own")
    execute(script(f"{unique}_own"), own)
    with closing(Registry(own.metastore)) as registry:
        assert [f"{unique}_own"] == registry.pipeline_names()
    with pytest.raises(InvalidConfig, match="database belongs to another service"):
        refresh(machine_of("production", service=own.service))


def test_a_member_of_another_service_of_that_name_cannot_restore_over_it(machine_of, unique):
    laptop, production = machine_of("laptop"), machine_of("production")
    execute(script(f"{unique}_own"), laptop)
    # As if the laptop were pointed at another cluster.
    with metastore(laptop) as opened:
        opened.log.admin.delete([opened.log.topic_name])
        opened.log.admin.await_gone(opened.log.topic_name)
    execute(script(unique), production)
    with metastore(laptop) as opened:
        assert opened.refresh() is not None
        with pytest.raises(NotAMember):
            opened.restore_from_here()
        assert opened.rebuild(accept_loss=True) is None
        with pytest.raises(NotAMember):
            opened.execute(start_pipeline(unique))


def test_the_server_that_creates_the_log_claims_it_before_any_deploy(machine_of, unique):
    with metastore(machine_of("production")) as opened:
        opened.restore()
        opened.identify()
        opened.identify()
        assert 1 == opened.projection.position().head.sequence
    with pytest.raises(NotAMember):
        execute(script(unique), machine_of("laptop"))


def test_a_join_trusts_the_definitions_that_the_database_has_from_another_service(machine_of, unique):
    home = machine_of("home")
    execute(script(unique), home)
    # As after another machine has restored a backup of 0.8.0, which gives the same definitions a new service id.
    with closing(Registry(home.metastore)) as registry, registry.engine.begin() as connection:
        connection.execute(text("UPDATE trust SET name = 'the earlier id' WHERE kind IN ('member', 'topic')"))
    plan = plan_join(home)
    assert [unique] == [each.name for each in plan.pipelines]
    plan.carry_out()
    assert Authenticity.AUTHENTIC is definition(home, unique).authenticity


def test_a_lost_database_needs_a_join_that_lists_the_code_and_writes_no_command(machine_of, unique):
    execute(script(unique), machine_of("lost"))
    new = machine_of("new")
    plan = plan_join(new)
    assert plan.lines()[1].startswith(f"  {unique}: revision 1, SQL ")
    forge(new, put(PIPELINE, f"{unique}_late", in_log(new, PIPELINE, unique)))
    plan.carry_out()
    assert 2 == logged(new).head.sequence
    assert Authenticity.AUTHENTIC is definition(new, unique).authenticity
    assert Authenticity.UNKNOWN is definition(new, f"{unique}_late").authenticity
    assert execute(replacement(unique), new).changed
    with metastore(new) as opened:
        assert opened.rebuild() is None
        opened.checkpoint()
    assert execute(start_pipeline(unique), new).changed


@pytest.mark.parametrize("key", ["", KEY])
def test_a_forged_replacement_is_ignored_and_shown_until_a_deploy_discards_it(machine_of, unique, key, url):
    production = machine_of("production", key, metastore_url=url)
    execute(script(unique), production)
    run_here(production, unique)
    forge_replacement(production, unique)
    with metastore(production) as opened:
        for step in (opened.refresh, opened.rebuild, opened.checkpoint):
            step()
            row = definition(production, unique)
            assert (1, script(unique).text, Authenticity.KEPT) == (row.revision, row.sql, row.authenticity)
    shown = verdict(production, unique)
    assert (Health.WARNING, "Running, ignoring a definition") == (shown.health, shown.headline)
    assert "keeps revision 1" in shown.cause
    assert [each.endswith(unique) for each in doctors_errors(production)] == [True]

    assert execute(script(unique), production).changed
    assert Authenticity.AUTHENTIC is definition(production, unique).authenticity
    assert script(unique).text == in_log(production, PIPELINE, unique)["sql"]
    assert not verdict(production, unique).warnings
    assert [] == doctors_errors(production)


def test_a_drivers_report_signs_no_forged_definition_and_leaves_a_warning(machine_of, unique):
    production = machine_of("production", KEY)
    execute(script(unique), production)
    run_here(production, unique)
    forge_replacement(production, unique)
    execute(report_java(unique, "totals", 25), production)
    row = definition(machine_of("new", KEY), unique)
    assert (script(unique).text, Authenticity.AUTHENTIC) == (row.sql, row.authenticity)
    assert "Running, after discarding a definition" == verdict(production, unique).headline


@pytest.mark.parametrize("body", [None, [], {"deployed_at": "soon"}, {"deployed_at": 1.5}])
def test_a_forged_definition_of_any_shape_leaves_the_pipeline_as_it_was(machine_of, unique, body):
    production = machine_of("production", KEY)
    execute(script(unique), production)
    run_here(production, unique)
    forge(production, put(PIPELINE, unique, body), put(trust.SIGNATURE, f"pipeline/{unique}", body))
    assert Authenticity.KEPT is definition(production, unique).authenticity
    assert "cannot be read" in plan_join(production).lines()[1]


def test_a_forged_pipeline_cannot_run_or_be_built_on_but_can_be_dropped(machine_of, unique):
    production, forged = machine_of("production", KEY), f"{unique}_forged"
    execute(script(unique), production)
    names = (PIPELINE, unique), (trust.SIGNATURE, f"pipeline/{unique}")
    copied = [put(kind, name.replace(unique, forged), in_log(production, kind, name)) for kind, name in names]
    forge(production, *copied, put(CODE, forged, {"archive": "forged"}), put("desired", forged, {"state": "running"}))
    for attempt in (
        lambda: execute(start_pipeline(forged), production),
        lambda: execute(replacement(forged), production),
        lambda: execute(replace(script(f"{unique}_clone"), origin=forged), production),
        lambda: run_pipeline(forged, production, until_end=True),
    ):
        with pytest.raises(NotAuthenticated, match="variables_key"):
            attempt()
    with closing(Registry(production.metastore)) as registry, registry.engine.connect() as connection:
        assert Snapshot(connection).get(CODE, forged) is None
        with pytest.raises(NotAuthenticated):
            AuthenticatedSnapshot(connection).get(PIPELINE, forged)
    shown = verdict(production, forged)
    assert (Health.FAILING, "Not authenticated") == (shown.health, shown.headline)
    execute(stop_pipeline(forged), production)
    assert execute(drop_pipeline(forged), production).changed


@pytest.mark.parametrize("body", [{}, None, {"sql": "", "sources": [], "queries": [{"plan": "{}"}], "deployed_at": 1}])
def test_a_malformed_forged_pipeline_is_shown_beside_the_others_and_can_be_dropped(machine_of, unique, body):
    production, forged = machine_of("production"), f"{unique}_forged"
    execute(script(unique), production)
    forge(production, put(PIPELINE, forged, body))
    assert "Not authenticated" == verdict(production, forged).headline
    assert [] == stop_pipelines(production, lambda *_: None)
    assert execute(drop_pipeline(forged), production).changed


def test_a_pipeline_that_another_database_has_dropped_and_deployed_again_is_not_kept(machine_of, unique):
    production, laptop = machine_of("production"), machine_of("laptop")
    execute(script(unique), production)
    run_here(production, unique)
    plan_join(laptop).carry_out()
    for statement in (stop_pipeline(unique), drop_pipeline(unique), script(unique)):
        execute(statement, laptop)
    assert Authenticity.UNKNOWN is definition(production, unique).authenticity


def test_a_forged_service_id_locks_no_member_out_and_is_corrected(machine_of, unique):
    production = machine_of("production", KEY)
    execute(script(unique), production)
    identity = in_log(production, *IDENTITY)
    forge(production, put(*IDENTITY, {"id": "forged", "proofs": []}))
    assert execute(start_pipeline(unique), production).changed
    assert identity == in_log(production, *IDENTITY)


def test_a_replacement_with_the_old_key_is_rejected_once_the_driver_has_a_new_one(machine_of, unique):
    execute(script(unique), machine_of("production", KEY))
    production = machine_of("production", OTHER_KEY)
    run_here(production, unique)
    with metastore(production) as opened:
        opened.identify()
    with metastore(machine_of("ci", KEY)) as opened:
        opened.refresh()
        opened.identify()
        with pytest.raises(InvalidConfig, match=r"could not authenticate.*variables_key"):
            opened.execute(replacement(unique))


def test_a_pipeline_that_runs_with_another_database_is_not_repaired_from_here(machine_of, unique, monkeypatch):
    production, laptop = machine_of("production", KEY), machine_of("laptop", KEY)
    execute(script(unique), production)
    run_here(production, unique)
    for name in ("home", "bootstrap_servers", "service", "variables_key"):
        monkeypatch.setenv(f"ROLLFORWARD_{name.upper()}", str(getattr(laptop, name)))
    for words in ("recover", "rewind --before-revision 1 --yes", "rescale --tasks 2"):
        done = CliRunner().invoke(app, [*words.split(), unique])
        assert (1, True) == (done.exit_code, "started with another database" in done.output), done.output


def test_a_copied_home_does_not_take_the_originals_driver_for_its_own(machine_of, unique):
    production, copy = machine_of("production"), machine_of("copy")
    execute(script(unique), production)
    execute(start_pipeline(unique), production)
    with closing(Registry(production.metastore)) as registry:
        # Like a driver, this process has the original's database open.
        process = {"pid": os.getpid(), "process_started": started_of(os.getpid()), "host": socket.gethostname()}
        registry.driver_started(unique, **process)
        assert is_of_home(production, registry.driver(unique))
        assert not is_of_home(copy, registry.driver(unique))


def test_an_earlier_revision_is_not_accepted_again_for_its_signature(machine_of, unique):
    production = machine_of("production", KEY)
    execute(script(unique), production)
    names = (PIPELINE, unique), (trust.SIGNATURE, f"pipeline/{unique}")
    first = [put(*each, in_log(production, *each)) for each in names]
    execute(replacement(unique), production)
    run_here(production, unique)
    forge(production, *first)
    row = definition(production, unique)
    assert (2, Authenticity.KEPT) == (row.revision, row.authenticity)


def test_a_ci_host_deploys_with_only_the_key(machine_of, unique):
    production = machine_of("production", KEY)
    execute(script(unique), production)
    run_here(production, unique)
    execute(replacement(unique), machine_of("ci", KEY))
    row = definition(production, unique)
    assert (2, Authenticity.AUTHENTIC) == (row.revision, row.authenticity)
    with pytest.raises(NotAMember):
        execute(stop_pipeline(unique), machine_of("other", OTHER_KEY))


@pytest.mark.parametrize(("drivers_key", "own_key"), [("", ""), (KEY, ""), (KEY, OTHER_KEY)])
def test_a_deploy_that_the_running_driver_could_not_authenticate_is_rejected(machine_of, unique, drivers_key, own_key):
    production, laptop = machine_of("production", drivers_key), machine_of("laptop", own_key)
    execute(script(unique), production)
    run_here(production, unique)
    plan_join(laptop).carry_out()
    with pytest.raises(InvalidConfig, match=r"could not authenticate.*variables_key"):
        execute(replacement(unique), laptop)
    assert Authenticity.AUTHENTIC is definition(production, unique).authenticity


def test_the_driver_takes_a_revision_of_another_database_once_someone_accepts_it(machine_of, unique):
    production, laptop = machine_of("production"), machine_of("laptop")
    execute(script(unique), production)
    run_here(production, unique)
    plan_join(laptop).carry_out()
    execute(stop_pipeline(unique), laptop)
    execute(replacement(unique), laptop)
    assert 1 == definition(production, unique).revision
    assert "ignoring a definition" in verdict(production, unique).headline
    plan_join(production).carry_out()
    assert 2 == definition(production, unique).revision


def test_a_copy_that_never_ran_here_does_not_outlive_its_revision(machine_of, unique):
    production, laptop = machine_of("production"), machine_of("laptop")
    execute(script(unique), production)
    plan_join(laptop).carry_out()
    execute(replacement(unique), production)
    with pytest.raises(NotAuthenticated):
        execute(start_pipeline(unique), laptop)


@pytest.mark.parametrize("key", ["", KEY])
def test_the_supervisor_of_a_second_database_starts_only_what_was_started_there(machine_of, unique, key):
    production, laptop, own = machine_of("production", key), machine_of("laptop", key), f"{unique}_own"
    execute(script(unique), production)
    run_here(production, unique)
    plan_join(laptop).carry_out()
    execute(script(own), laptop)
    execute(start_pipeline(own), laptop)
    with closing(Registry(laptop.metastore)) as registry:
        seen = observe(laptop, registry, {row.name: row.deployed_at for row in registry.pipelines()})
    assert {unique: Action.WAIT, own: Action.START} == {name: decide(seen[name], Observer()).action for name in seen}
    assert f"rollforward start {unique}" in verdict(laptop, unique).cause


def test_a_changed_key_is_taken_up_by_the_first_server_or_driver_that_has_it(machine_of, unique):
    execute(script(unique), machine_of("production", KEY))
    production, ci = machine_of("production", OTHER_KEY), machine_of("ci", OTHER_KEY)
    assert Authenticity.AUTHENTIC is definition(production, unique).authenticity
    with pytest.raises(NotAMember):
        execute(replacement(unique), ci)
    with metastore(production) as opened:
        opened.identify()
    run_here(production, unique)
    execute(replacement(unique), ci)
    assert 2 == definition(production, unique).revision


def test_a_process_with_the_key_admits_what_one_without_it_has_applied(machine_of, unique):
    execute(script(unique), machine_of("ci", KEY))
    assert Authenticity.UNKNOWN is definition(machine_of("production"), unique).authenticity
    assert Authenticity.AUTHENTIC is definition(machine_of("production", KEY), unique).authenticity


def test_a_restore_into_an_empty_kafka_makes_a_member_and_keeps_the_others(machine_of, unique, tmp_path):
    production, new = machine_of("production"), machine_of("new")
    execute(script(unique), production)
    with metastore(production) as opened:
        opened.backup(tmp_path / "backup")
        opened.log.admin.delete([opened.log.topic_name])
        opened.log.admin.await_gone(opened.log.topic_name)
    with metastore(new) as opened:
        assert [unique] == [each.name for each in opened.untrusted_in_restore(tmp_path / "backup")]
        opened.restore_backup(tmp_path / "backup")
    assert execute(start_pipeline(unique), new).changed
    assert execute(stop_pipeline(unique), production).changed


def test_a_members_restore_from_its_database_trusts_no_forged_definition(machine_of, unique):
    production = machine_of("production")
    execute(script(unique), production)
    run_here(production, unique)
    forge_replacement(production, unique)
    with metastore(production) as opened:
        opened.refresh()
        opened.restore_from_here()
    row = definition(production, unique)
    assert (1, Authenticity.KEPT) == (row.revision, row.authenticity)


@pytest.mark.parametrize("key", ["", KEY])
def test_the_databases_of_an_earlier_release_become_members_of_one_service(machine_of, unique, key, url):
    first, second = machine_of("first", metastore_url=url), machine_of("second")
    execute(script(unique), first)
    forge(first, drop(*IDENTITY))
    for each in (first, second):
        refresh(each)
        with closing(Registry(each.metastore)) as registry, registry.engine.begin() as connection:
            connection.execute(text("DROP TABLE trust"))
            connection.execute(text("DROP TABLE undo_progress"))
            for column in ("refused_listen", "exposed_secrets"):
                connection.execute(text(f"ALTER TABLE agents DROP COLUMN {column}"))
            connection.execute(text("UPDATE alembic_version SET version_num = '0021'"))
    with metastore(first.model_copy(update={"variables_key": key})) as opened:
        opened.identify()
    assert execute(start_pipeline(unique), second).changed
    expected = Authenticity.AUTHENTIC if key else Authenticity.UNKNOWN
    assert expected is definition(machine_of("new", key), unique).authenticity
