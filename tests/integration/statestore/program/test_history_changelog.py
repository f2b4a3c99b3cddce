"""A versioned store's history changelog as a program sees it, on a real broker."""

from dataclasses import replace

from statestore.context import RecordContext
from statestore.kafka.admin import Admin
from statestore.kinds.key_value import KeyValue
from statestore.kinds.versioned import Versioned
from statestore.listener import RestoreListener
from statestore.streamtask import StreamTask


def versioned():
    return Versioned("s", history_retention_ms=60_000)


def write(config, *versions, others=()):
    with StreamTask(config, [versioned(), *others]) as task:
        [topic] = config.inputs
        task.take(RecordContext(topic, 0, task.next_offset(topic), 1_000))
        for value, time_ms in versions:
            task.store("s").put(b"k", value, time_ms)


def test_the_history_changelog_collides_with_no_store_and_is_reported_under_its_owner(config, feed, tmp_path):
    write(config, (b"a", 10), (b"b", 20), others=[KeyValue("s_history")])
    started = []

    class Listener(RestoreListener):
        def on_restore_start(self, restoring):
            started.append((restoring.store, restoring.topic.removeprefix(config.application)))

    with StreamTask(replace(config, folder=tmp_path / "empty"), [versioned()], listener=Listener()) as task:
        assert ["s"] == list(task.plans)
    assert [("s", "-s-changelog"), ("s", "-s-changelog-history")] == started


def test_deleting_it_keeps_the_corrections_of_a_writer_without_history(config, feed, tmp_path):
    write(config, (b"wrong", 10), (b"b", 20))
    write(replace(config, history_changelogs=False), (b"corrected", 10))
    admin, topic = Admin(config.kafka), f"{config.application}-s-changelog-history"
    admin.delete([topic])
    admin.await_gone(topic)
    for folder in (config.folder, tmp_path / "empty"):
        with StreamTask(replace(config, folder=folder), [versioned()]) as task:
            assert [b"b", b"corrected"] == [version.value for version in task.store("s").versions(b"k")]
