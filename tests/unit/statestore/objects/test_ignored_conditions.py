"""Whatever relies on conditional writes refuses an S3 server that ignores them, before it writes any data."""

import pytest

from ops.doctor.storage import storage
from pipelines.config.settings import Settings
from pipelines.delivery.sql.delta import DeltaTarget
from pipelines.sources.archive import open_archive
from statestore.errors import InvalidConfig
from statestore.kafka.admin import Topic
from statestore.objects.base import PROBE_KEY
from statestore.objects.open import open_objects
from statestore.snapshots.layout import TaskLayout
from statestore.snapshots.repository import Repository
from statestore.snapshots.take import take_snapshot
from tests.support.objects.loopback import Handler, serving, use_only

REFUSAL = "ignores conditional writes"


class Overwriting(Handler):
    def respond(self, _body):
        self.server.names.add(self.path.rpartition("/")[2])
        return 200, {}, b""


@pytest.fixture
def settings(monkeypatch, tmp_path):
    use_only(monkeypatch, {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"})
    with serving(Overwriting, names=set()) as server:
        s3 = {"s3_endpoint_url": server.url, "s3_region": "us-east-1", "s3_addressing": "path"}
        yield Settings(home=tmp_path, snapshot_url="s3://b/snapshots", archive_url="s3://b/archive", **s3)
    assert {PROBE_KEY} == server.names


def test_every_snapshot_is_refused(settings, tmp_path):
    config = settings.snapshot_config()
    repository = Repository(open_objects(config.objects), TaskLayout("p/q/id/0/", "id"))
    for _ in range(2):
        with pytest.raises(InvalidConfig, match=REFUSAL):
            take_snapshot(repository, None, tmp_path, None, config)


def test_archiving_is_refused(settings):
    with pytest.raises(InvalidConfig, match=REFUSAL):
        open_archive(settings.archive_config(), Topic("orders", "id", 1)).put(0, 0, 1, [])


def test_a_delta_sink_is_refused(settings):
    with pytest.raises(InvalidConfig, match=REFUSAL):
        DeltaTarget("lake", [], settings.folder_config("s3://b/lake", "orders")).prepare()


def test_doctor_reports_the_snapshots_and_the_archive(settings):
    assert [("error", True)] * 2 == [(found.level.value, REFUSAL in found.text) for found in storage(settings)]
