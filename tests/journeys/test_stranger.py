"""A second person follows the README against the team's Kafka, and someone writes a replacement into the command log.

Production is the migration guide's script. Its counts stay exact, and its driver is the same process throughout.
"""

import base64
import shlex
import shutil
from contextlib import chdir
from pathlib import Path

import orjson
from typer.main import get_command

from ops.cli.main import app
from pipelines.config.settings import load_settings
from pipelines.metastore.command import CODE, PIPELINE, put
from pipelines.scripts.deployment.bundle import MAIN, Bundle
from tests.journeys.topics import latest, send, topic_names
from tests.support.command_log.forging import forge, logged
from tests.support.feed import create_topic

MANUAL = Path(__file__).with_name("manual")
# Each is rejected. Every other command must be among `HARMLESS`.
CHANGES = """
rollforward up
rollforward deploy job.py --pipeline orders --replace -- elsewhere:9092
rollforward deploy job.py --pipeline mine --dry-run -- elsewhere:9092
rollforward deploy sales.sql --pipeline sales
rollforward apply jobs
rollforward start orders
rollforward stop orders
rollforward run orders
rollforward sql --execute 'TERMINATE orders;'
rollforward produce orders orders.csv
rollforward query orders.query_1 --all
rollforward dead-letters orders --replay orders.csv
rollforward verify orders
rollforward drift --repair
rollforward recover orders
rollforward recover orders --to-batch 0 --yes
rollforward snapshot orders
rollforward snapshots gc orders
rollforward dismiss orders
rollforward backfill orders --from 2027-01-01 --to 2027-01-02
rollforward schedule orders --remove
rollforward rewind orders --before-revision 1 --yes
rollforward reset orders --to earliest --yes
rollforward archive
rollforward bootstrap orders --yes
rollforward diff orders
rollforward revert orders
rollforward rescale orders --tasks 2
rollforward clone orders --as copy
rollforward export-state orders --to exported
rollforward drop orders --yes
rollforward servers drain localhost:1
rollforward servers undrain localhost:1
rollforward metastore outcome key
rollforward metastore checkpoint
rollforward metastore restore metastore.backup --yes
rollforward metastore restore --from-here --yes
""".strip().splitlines()
# They read, or change only the stranger's own machine. `serve` rejects each request for a change instead.
HARMLESS = {
    *("status", "top", "logs", "incidents", "doctor", "runbook", "acls", "snapshots list", "servers list", "serve"),
    *("metastore log", "metastore backup", "metastore rebuild", "down", "demo", "init", "test", "compare", "join"),
}


def commands(group, words=()):
    for name, each in group.commands.items():
        if hasattr(each, "commands"):
            yield from commands(each, (*words, name))
        else:
            yield " ".join((*words, name))


def forge_replacement(settings, source):
    """Write what a `deploy --replace` of this source would, had it no arguments to hide."""
    body = orjson.loads(logged(settings).definitions[PIPELINE, "orders"].body)
    bundle = Bundle({MAIN: source.encode()}, (), "job.py", str(Path.cwd()), {})
    body |= {"revision": 2, "script": body["script"] | {"code": bundle.fingerprint}}
    archive = {"archive": base64.b64encode(bundle.packed()).decode()}
    forge(settings, put(PIPELINE, "orders", body), put(CODE, f"orders/{bundle.fingerprint}", archive))


def test_neither_a_stranger_nor_a_forged_replacement_touches_production(user, broker, tmp_path, monkeypatch):
    orders = 0

    def production_counts_on():
        nonlocal orders
        orders += 1
        send(broker, "orders", {"shop": "north"}, key="shop")
        user.await_equal({"north": str(orders)}, lambda: latest(broker, "totals"))

    create_topic(broker, "orders", partitions=1)
    shutil.copy(MANUAL / "job.py", ".")
    user.run("rollforward up --no-dagster")
    user.run(f"rollforward deploy job.py --pipeline orders -- {broker}")
    user.run("rollforward start orders")
    production_counts_on()
    production, pid = load_settings(), user.status("orders")["pid"]

    laptop = tmp_path / "laptop"
    (laptop / "jobs").mkdir(parents=True)
    for file in ("rollforward.toml", MANUAL / "job.py", MANUAL / "sales.sql"):
        shutil.copy(file, laptop)
    (laptop / "jobs" / "pipelines.toml").write_text('[sales]\nfile = "../sales.sql"\n')
    (laptop / "orders.csv").write_text("shop\nnorth\n")
    before = logged(production).head, topic_names(broker)
    with chdir(laptop):
        assert "orders is read-only here" in user.read("rollforward status orders")
        user.read("rollforward metastore backup metastore.backup")
        for line in CHANGES:
            rejection = user.read(line, code=1)
            assert "set `service` to another name" in rejection, line
            assert "rollforward join" in rejection
        assert "rollforward join" in user.run("env ROLLFORWARD_AGENT=main rollforward agent", code=1)
        user.run("rollforward down")
    tried = {"agent", *(" ".join(shlex.split(line)[1:end]) for line in CHANGES for end in (2, 3))}
    assert set() == set(commands(get_command(app))) - tried - HARMLESS
    assert before == (logged(production).head, topic_names(broker))
    production_counts_on()

    # Joining evicts nobody, and neither do `up` and `down` after it.
    with chdir(laptop):
        assert "add --yes" in user.run("rollforward join", code=1)
        assert "orders: revision 1, job.py" in user.run("rollforward join --yes")
        assert "variables_key" in user.run(f"rollforward deploy job.py -p orders --replace -- {broker} 2", code=1)
        user.run("rollforward up --no-dagster")
        try:
            forge_replacement(production, f"open({str(tmp_path / 'ran')!r}, 'w').close()")
            with chdir(tmp_path / "work"):
                user.await_equal("Running, ignoring a definition", lambda: user.status("orders")["verdict"]["headline"])
                assert "keeps revision 1" in user.read("rollforward status orders")
                production_counts_on()
        finally:
            user.run("rollforward down")
    assert not (laptop / ".rollforward" / "logs" / "orders-driver.log").exists()

    # A deploy of the right code discards the forged definition.
    user.run(f"rollforward deploy job.py --pipeline orders -- {broker}")
    production_counts_on()
    status = user.status("orders")
    assert (pid, "ok", 1) == (status["pid"], status["verdict"]["health"], len(status["revisions"]))
    assert not (tmp_path / "ran").exists()

    # The laptop's other way on.
    with chdir(laptop), monkeypatch.context() as patched:
        patched.setenv("ROLLFORWARD_SERVICE", "mine")
        patched.setenv("ROLLFORWARD_HOME", "mine")
        user.run("rollforward deploy sales.sql --pipeline sales")
