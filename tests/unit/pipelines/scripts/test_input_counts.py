"""The number of records in a batch that Spark has run."""

import pytest

from pipelines.script_runtime.queries.input_counts import input_records


@pytest.mark.parametrize(
    ("rows", "starts", "ends", "expected"),
    [
        pytest.param(100, {"0": 10}, {"0": 60}, 50, id="read twice"),
        pytest.param(51, {"0": 10}, {"0": 60}, 50, id="isEmpty and a write"),
        pytest.param(100, None, {"0": 57}, 50, id="first batch"),
        pytest.param(50, {"0": 10}, {"0": 70}, 50, id="transaction markers"),
        pytest.param(110, {"0": 10}, {"0": 60, "1": 5}, 55, id="new partition"),
        pytest.param(8, {"0": 10}, {"0": 4}, 4, id="recreated topic"),
    ],
)
def test_a_kafka_record_counts_once(rows, starts, ends, expected):
    offsets = {"startOffset": starts and {"t": starts}, "endOffset": {"t": ends}}
    kafka = {"description": "KafkaV2[Subscribe[t]]", "numInputRows": rows, **offsets}
    files = {"description": "FileStreamSource[in]", "numInputRows": 3}
    initial = {1: {"t": {"0": 7}}}
    assert expected + 3 == input_records({"sources": [files, kafka]}, initial.__getitem__)
