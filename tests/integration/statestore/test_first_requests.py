"""A client's first request is answered as quickly as later ones.

librdkafka closes its bootstrap connection after the first response, and retries the requests that were lost with it
seconds later. Without a wait for the connection, up to one reader in twenty waited three seconds.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from statestore.config import KafkaConfig
from statestore.errors import Unavailable, fault_of
from statestore.kafka.admin import Admin
from statestore.kafka.blocks import BlockReader
from statestore.kafka.reader import Reader

READERS = 240


def test_no_reader_waits_for_a_lost_request(
    kafka: str, unique: str, capfd: pytest.CaptureFixture[str], record_property: Callable[[str, object], None]
) -> None:
    Admin(KafkaConfig(kafka)).create(unique, partitions=1, settings={})

    config = KafkaConfig(kafka, client={"debug": "protocol", "log_level": "7"})

    def ask(_: int) -> float:
        began = time.monotonic()
        assert Reader(config).begin_and_end(unique, 0) == (0, 0)
        return time.monotonic() - began

    with ThreadPoolExecutor(2) as pool:
        record_property("slowest_s", round(max(pool.map(ask, range(READERS))), 2))
    sent = [line for line in capfd.readouterr().err.splitlines() if "Sent ListOffsetsRequest" in line]
    assert [] == [line for line in sent if "/bootstrap" in line]
    assert 2 * READERS == len(sent)


@pytest.mark.parametrize(
    "ask",
    [
        lambda config, topic: Reader(config).begin_and_end(topic, 0),
        lambda config, topic: Reader(config).stable_end(topic, 0),
        lambda config, topic: Admin(config).ends(topic, partitions=1),
        lambda config, topic: Admin(config).at_time(topic, 0, partitions=1),
        lambda config, topic: Admin(config).trim(topic, 0, before=0),
    ],
    ids=["begin_and_end", "stable_end", "ends", "at_time", "trim"],
)
def test_leaders_are_cached_before_offsets_are_requested(
    ask: Callable[[KafkaConfig, str], object], kafka: str, unique: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """librdkafka's own leader lookup segfaults about once in ten thousand calls; see `require_leaders`."""
    Admin(KafkaConfig(kafka)).create(unique, partitions=1, settings={})
    capfd.readouterr()
    ask(KafkaConfig(kafka, client={"debug": "metadata", "log_level": "7"}), unique)
    log = capfd.readouterr().err
    assert f"Topic {unique} [0] Leader" in log
    assert "query partition leaders" not in log


@pytest.mark.parametrize(
    "ask",
    [
        lambda config, topic: Reader(config).begin_and_end(topic, 0),
        lambda config, topic: list(BlockReader(config).read_once(topic, 0, start=0, end=1)),
        lambda config, topic: Admin(config).configs(topic),
        lambda config, topic: Admin(config).add_partitions(topic, 2),
    ],
    ids=["offsets", "read", "configs", "add_partitions"],
)
def test_a_missing_topic_is_an_error_but_no_outage(
    ask: Callable[[KafkaConfig, str], object], kafka: str, unique: str
) -> None:
    with pytest.raises(Unavailable, match=f"no such topic.*{unique}") as raised:
        ask(KafkaConfig(kafka, request_timeout_s=0.5), unique)
    assert fault_of(raised.value) is None
    assert {} == Admin(KafkaConfig(kafka)).describe([unique])
