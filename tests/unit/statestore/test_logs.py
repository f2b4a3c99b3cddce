"""Structured logging keeps working after a temporary stderr is closed."""

import io
import json
import logging
from collections.abc import Iterator
from contextlib import redirect_stderr

import pytest
import structlog

from statestore.kafka.lost_requests import LostRequests
from statestore.runtime import logs


@pytest.fixture(autouse=True)
def log_as_before() -> Iterator[None]:
    before = structlog.get_config()
    yield
    structlog.configure(**before)


def test_logging_works_after_a_temporary_stderr_was_closed(capsys: pytest.CaptureFixture[str]) -> None:
    lent = io.StringIO()
    with redirect_stderr(lent):
        logs.json_to_stderr()
        structlog.get_logger().info("within")
    assert "within" == json.loads(lent.getvalue())["event"]
    lent.close()
    structlog.get_logger().info("afterwards")
    line = json.loads(capsys.readouterr().err)
    assert ("afterwards", "info") == (line["event"], line["level"])


def test_an_unexpected_error_has_its_traceback_and_no_local_variable(capsys: pytest.CaptureFixture[str]) -> None:
    def fail(token: str) -> None:
        raise ZeroDivisionError("all of it")

    logs.json_to_stderr()
    try:
        fail("hun" + "ter2")
    except ZeroDivisionError:
        structlog.get_logger().exception("failed")
    line = json.loads(capsys.readouterr().err)
    assert "exc_info" not in line
    assert line["exception"].startswith("Traceback (most recent call last):\n")
    assert line["exception"].endswith("\nZeroDivisionError: all of it")
    assert "hunter2" not in line["exception"]


def test_a_failed_log_write_raises_nothing() -> None:
    full = open("/dev/full", "w", buffering=1)  # noqa: SIM115 - closing it fails, too
    with redirect_stderr(full):
        with pytest.raises(OSError, match="No space left"):
            print("anything", file=full, flush=True)
        logs.json_to_stderr()
        for _ in range(1_000):
            structlog.get_logger().error("something happened")
        kafka_logger = LostRequests({"log_level": 7})
        kafka_logger.log(logging.ERROR, "%s [%s] %s", "REQTMOUT", "producer", "a request timed out")
        assert kafka_logger.seen
    with pytest.raises(OSError, match="No space left"):
        full.close()
