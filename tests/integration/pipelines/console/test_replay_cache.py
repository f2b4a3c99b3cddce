"""Counting dead letters reads only the new records of the replay topic."""

import pytest
from confluent_kafka import Producer

from pipelines.config import names
from pipelines.reads.replay_log import read_replay_log
from pipelines.sources.replays import Address
from pipelines.sources.rereads import Reread
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader


class RecordingReader(Reader):
    def read(self, *arguments, **options):
        for records in super().read(*arguments, **options):
            self.offsets.update(each.offset for each in records)
            yield records


class Replays:
    def __init__(self, settings, name):
        self.settings, self.name = settings, name
        self.admin, self.reader = Admin(settings.kafka_config()), RecordingReader(settings.kafka_config())
        letters = names.dead_letter_topic(name)
        for topic in (letters, names.replay_topic(name)):
            self.admin.create(topic, partitions=1, settings={})
        self.letters_id = self.admin.describe([letters])[letters].topic_id
        self.cache = settings.home / "replay-cache" / f"{name}.json"

    def send(self, *entries):
        producer = Producer({"bootstrap.servers": self.settings.bootstrap_servers})
        for each in entries:
            producer.produce(names.replay_topic(self.name), headers=[each.header()])
        producer.flush()

    def replay(self, *letters):
        self.send(*(Address(self.letters_id, each, "q", "id", "in", 0, each) for each in letters))

    def read(self, first_letter=0):
        """The replayed letters, the rereads, and the offsets that were read."""
        self.reader.offsets = set()
        options = {"first_letter": first_letter, "settled": False, "cache_home": self.settings.home}
        log = read_replay_log(self.name, self.reader, self.admin, **options)
        return log.replayed, log.rereads, self.reader.offsets


@pytest.fixture
def replays(settings, unique):
    made = Replays(settings, unique)
    made.replay(7, 8)
    assert ({7, 8}, [], {0, 1}) == made.read()
    return made


def test_only_new_records_are_read_and_old_letters_are_forgotten(replays):
    assert ({7, 8}, [], set()) == replays.read()
    reread = Reread("q", replays.letters_id, 9, {"in": {"0": 3}})
    replays.send(reread)
    assert ({7, 8}, [reread], {2}) == replays.read()
    replays.replay(9)
    assert ({8, 9}, [reread], {3}) == replays.read(first_letter=8)
    assert ({7, 8, 9}, [reread], {0, 1, 2, 3}) == replays.read()


def test_a_cache_that_is_damaged_unwritable_or_for_other_topics_is_ignored(replays, settings):
    other = Replays(settings, f"{replays.name}b")
    other.replay(1, 2)
    other.read()
    for text in ("", "[]", '{"version": 2}', other.cache.read_text()):
        replays.cache.write_text(text)
        assert ({7, 8}, [], {0, 1}) == replays.read()
    replays.cache.unlink()
    replays.cache.mkdir()
    assert ({7, 8}, [], {0, 1}) == replays.read()
    assert {replays.cache, other.cache} == set(replays.cache.parent.iterdir())
