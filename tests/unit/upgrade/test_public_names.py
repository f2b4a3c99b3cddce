"""Every command, flag, setting, metric, Dagster name, route and public Python name of the release still exists."""

import pytest

from tests.support.upgrade.installation import REPOSITORY
from tests.support.upgrade.make_golden import GOLDEN, list_public_names


def parse(text):
    return {name: set(members.split()) for name, _, members in (line.partition("\t") for line in text.splitlines())}


RELEASED = parse((GOLDEN / "public_names.txt").read_text())


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    return parse(list_public_names(REPOSITORY, tmp_path_factory.mktemp("names")))


@pytest.mark.parametrize("kind", ["command", "setting", "metric", "dagster", "route", "schema", "python"])
def test_released_names_still_exist_and_need_no_new_argument(current, kind):
    released = {name: members for name, members in RELEASED.items() if name.startswith(f"{kind} ")}
    assert released
    assert [] == [name for name in released if name not in current]
    removed = {name: {m for m in members - current[name] if m[0] != "!"} for name, members in released.items()}
    assert {} == {name: members for name, members in removed.items() if members}
    required = {name: {m for m in current[name] - members if m[0] == "!"} for name, members in released.items()}
    assert {} == {name: members for name, members in required.items() if members}
