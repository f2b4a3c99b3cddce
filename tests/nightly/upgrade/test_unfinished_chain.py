"""0.8.0 is killed in the rewind of a chain with state and a function's table. The working tree finishes it."""

import shutil
import signal
from contextlib import closing
from pathlib import Path

import pytest

from pipelines.metastore.registry import Registry
from statestore.failpoints import arm
from tests.support.delivery.delta_reader import read_delta
from tests.support.scripts import ScriptWorld
from tests.support.sinks import DELTA
from tests.support.upgrade.installation import EIGHTH_RELEASE, RELEASED_DELTA, cached_release, on_released_spark

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "lakehouse"
LAYERS = ("bronze", "silver", "gold")


@pytest.mark.timeout(1800)
def test_a_chains_rewind_that_the_release_began_is_finished(settings, unique, tmp_path, points):
    released = on_released_spark(cached_release(EIGHTH_RELEASE))
    names = {layer: f"{unique}_{layer}" for layer in LAYERS}

    def command(*words, **options):
        return world.command(*words, cwd=world.folder, BROKER=settings.bootstrap_servers, **options)

    def edit(name, old, new):
        file = world.folder / name
        file.write_text(file.read_text().replace(old, new))

    def process(*orders, **variables):
        world.send(*(f'{{"order_id": "{order}", "shop": "north", "cents": {cents}}}' for order, cents in orders))
        for name in names.values():
            command("run", name, "--until-end", **variables)

    def cents():
        return [sorted(read_delta(world.folder / "lake" / layer)["cents"].to_pylist()) for layer in LAYERS]

    with closing(ScriptWorld(settings, unique, tmp_path / "project")) as world:
        shutil.copytree(EXAMPLE, world.folder, dirs_exist_ok=True)
        edit("common.py", DELTA, RELEASED_DELTA)
        edit("bronze.py", "shop-orders", unique)
        world.environment = on_released_spark()
        # The release cannot open the database that the working tree has made.
        world.registry.close()
        world.settings = settings.model_copy(update={"metastore_url": f"sqlite:///{tmp_path}/released.db"})
        for layer, name in names.items():
            command(
                "deploy", f"{layer}.py", "-p", name, *["--writes=revenue=lake/gold"] * (layer == "gold"), **released
            )
        process(("a", 1), **released)
        edit("bronze.py", "o.cents AS", "o.cents * 100 AS")
        command("deploy", "bronze.py", "-p", names["bronze"], "--replace", **released)
        process(("a", 1), ("b", 2), **released)
        arm(points, "rewind.sink-restored")
        undo = ("rewind", names["bronze"], "--before-revision", "2", "--revert", "--downstream", "--yes")
        command(*undo, code=-signal.SIGKILL, ROLLFORWARD_FAILPOINTS=str(points), **released)
        assert [[1], [1, 200], [201]] == cents()

        world.registry = Registry(world.settings.metastore)
        assert f"Rewound {names['gold']}" in command("rewind", names["silver"], "--yes").stdout
        assert [[1], [1], [1]] == cents()
        process(("c", 4))
        assert [[1, 1, 2, 4], [1, 2, 4], [7]] == cents()

        # The release's points and marks also serve a new rewind, across the commits of the working tree.
        command("rewind", names["bronze"], "--before-revision", "2", "--downstream", "--yes")
        assert [[1], [1], [1]] == cents()
