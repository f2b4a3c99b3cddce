"""A program of the store library is killed in a commit under the release, and continues with the working tree."""

import shutil

import pytest

from statestore.context import RecordContext
from tests.support.upgrade.installation import FIRST_RELEASE, Version, cached_release, crash_library_program
from tests.support.upgrade.library_program import COMMITTED, build_stores, contents, stream_task
from tests.support.upgrade.topics import Topics


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    folder = tmp_path_factory.mktemp("library")
    return Version("release", cached_release(FIRST_RELEASE), folder, {})


@pytest.mark.parametrize("source", ["local state", "changelog"])
def test_the_program_continues_after_its_last_commit(release, kafka, unique, tmp_path, source):
    crash_library_program(release, Topics(kafka), unique, tmp_path)
    assert {release.code} == set().union(*release.origins().values())
    if source == "changelog":
        shutil.rmtree(tmp_path / unique)

    stores = build_stores()
    with stream_task(kafka, unique, tmp_path, stores) as task:
        assert (2, COMMITTED) == (task.next_offset(unique), contents(*stores))
        task.take(RecordContext(unique, 0, 2, 7000))
        stores[0].put("new", 40)
        stores[3].put("v", 8, 7000)

    # The changelogs now hold records of both versions.
    shutil.rmtree(tmp_path / unique)
    stores = build_stores()
    with stream_task(kafka, unique, tmp_path, stores) as task:
        assert (3, 8) == (task.next_offset(unique), stores[3].get("v").value)
        assert ({**COMMITTED[0], "new": 40}, *COMMITTED[1:]) == contents(*stores)
