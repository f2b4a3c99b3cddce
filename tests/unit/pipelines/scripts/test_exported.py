"""An outage never lets a pipeline start beside a Spark job that continues from its export."""

from types import SimpleNamespace

import pytest
from pyspark.errors import PySparkException
from structlog.testing import capture_logs

from pipelines.script_runtime.queries import exported
from statestore.errors import Unavailable


def start_with_error(monkeypatch, text):
    def unreadable(*_):
        raise PySparkException(text)

    monkeypatch.setattr(exported, "Folder", unreadable)
    script = SimpleNamespace(queries=[SimpleNamespace(name="q")], exports=[("q", "s3a://bucket/q", "id")])
    exported.require_not_continued(None, SimpleNamespace(record=SimpleNamespace(name="other")), "orders", script)


def test_the_start_fails_while_the_storage_does_not_answer(monkeypatch):
    with pytest.raises(Unavailable, match="cannot check whether Spark has continued"):
        start_with_error(monkeypatch, "java.net.ConnectException: Connection refused")


def test_a_deleted_bucket_only_warns(monkeypatch):
    with capture_logs() as events:
        start_with_error(monkeypatch, "org.apache.hadoop.fs.s3a.UnknownStoreException: s3a://bucket")
    assert ["warning"] == [each["log_level"] for each in events]
