"""What is reported about the exceptions in a `foreachBatch` function."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
from rollforward import BadRecord
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError

from pipelines.config.secrets import Secrets
from pipelines.delivery.base import sink_failed
from pipelines.delivery.callback import GuardedCallback, running_batch
from pipelines.delivery.once import run_once
from pipelines.delivery.writes.failed import FailedWrites
from pipelines.script_runtime.hosting.failures import query_failure
from pipelines.spark.root_cause import record_of
from pipelines.tables.batch import Delivery
from pipelines.tables.writes.base import Write

FRAME = SimpleNamespace(sparkSession=object())


def warning_after(*batches):
    failed = FailedWrites("q")
    for batch_id, outcomes in enumerate(batches):
        failed.add_batch(batch_id, outcomes)
    return failed.warning


def test_a_warning_lasts_until_its_target_is_written():
    assert warning_after({"a": "denied"}, *[{}] * 20, {"b": ""}).endswith("denied")
    assert warning_after({"a": "denied", "b": "full"}, {"b": ""}).endswith("denied")
    assert "" == warning_after({"a": "denied"}, {"a": ""})


def test_a_target_that_is_not_written_again_is_forgotten():
    later = [{f"batch={number}": ""} for number in range(1, 11)]
    assert warning_after({"batch=0": "denied"}, *later[:-1])
    assert not warning_after({"batch=0": "denied"}, *later)


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_caught_error_is_a_warning_without_secrets_unless_a_retry_succeeds(is_retried):
    def deny():
        raise PermissionError("hunter22 is wrong")

    def save(frame, batch_id):
        with suppress(PermissionError):
            running_batch().write(Write(frame, "mongodb", options={"password": "hunter22"}, plain=deny))
        if is_retried:
            running_batch().write(Write(frame, "mongodb"))

    failed = FailedWrites("q")
    GuardedCallback(save, owner="p/q", failed_writes=failed).run(FRAME, 0, "identity")
    assert ("" if is_retried else "PermissionError: *** is wrong") == failed.warning.partition("retried: ")[2]


@pytest.mark.parametrize("exactly_once", [True, False])
def test_another_transaction_in_the_same_database_does_not_hide_a_caught_error(tmp_path, exactly_once):
    engine = create_engine(f"sqlite:///{tmp_path}/db")

    def save(frame, batch_id):
        with suppress(OperationalError):
            run_once(engine, lambda db: db.exec_driver_sql("SELECT * FROM missing"))
        run_once(engine, lambda db: db.exec_driver_sql("SELECT 1"))

    failed = FailedWrites("q")
    GuardedCallback(save, owner="p/q", exactly_once=exactly_once, failed_writes=failed).run(FRAME, 0, "identity")
    engine.dispose()
    assert "no such table: missing" in failed.warning


def test_a_bad_record_fails_the_batch_and_says_why():
    def save(frame, batch_id):
        raise BadRecord("no price")

    with pytest.raises(BadRecord, match="makes no dead letter") as raised:
        GuardedCallback(save, owner="p/q").run(FRAME, 0, "identity")
    failed = sink_failed(raised.value, Delivery("identity", 0, ()))
    failed.__cause__ = raised.value
    shown = record_of(query_failure(failed, "q", Secrets()))
    assert ("BadRecord: no price", True) == (shown.summary, "makes no dead letter" in shown.hint)
