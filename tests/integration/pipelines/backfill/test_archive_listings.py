"""The archive on storage whose listings are unordered or out of date."""

from contextlib import closing

import confluent_kafka as ck
import pytest

from pipelines.sources.archive import archive_topic, open_archive, read_piece
from statestore.config import KafkaConfig
from statestore.errors import Unavailable
from statestore.kafka.admin import Admin
from statestore.objects.open import open_objects
from tests.support.s3 import list_like_a_directory_bucket


@pytest.fixture
def store(ministack, unique, monkeypatch):
    with closing(list_like_a_directory_bucket(open_objects(ministack.under(unique)))) as store:
        monkeypatch.setattr("pipelines.sources.archive.open_objects", lambda _: store)
        yield store


@pytest.fixture
def archive_more(kafka, unique, ministack):
    Admin(KafkaConfig(kafka)).create(unique, partitions=1, settings={})

    def run(count):
        producer = ck.Producer({"bootstrap.servers": kafka})
        for _ in range(count):
            producer.produce(unique, b"value")
        assert not producer.flush(30)
        [archived] = archive_topic(unique, KafkaConfig(kafka), ministack.under(unique), records_max=10)
        return archived.records

    return run


def test_the_archive_grows_and_is_read_whatever_the_order_of_listings(store, archive_more, kafka, unique, ministack):
    assert [40, 60] == [archive_more(40), archive_more(60)]
    archive = open_archive(ministack.under(unique), Admin(KafkaConfig(kafka)).describe([unique])[unique])
    offsets = [offset for piece in archive.pieces(0) for offset in read_piece(store, piece)["offset"].to_pylist()]
    assert list(range(100)) == offsets


def test_a_file_that_is_not_listed_is_not_taken_for_another_archiver(store, archive_more, unique, monkeypatch):
    archive_more(20)
    outdated = list(store.list(unique))[:1]
    monkeypatch.setattr(store, "list", lambda _: iter(outdated))
    with pytest.raises(Unavailable, match="does not list a file"):
        archive_more(10)
