"""Undelivered rows never reach a sink under other names or types, also if nothing has rolled them back."""

import pyarrow as pa
import pytest

from pipelines.delivery.rows import result_rows
from statestore.errors import InvalidConfig
from tests.support.sinks import delivery


@pytest.mark.parametrize("column", [("total", pa.int64()), ("n", pa.timestamp("us"))])
def test_rows_with_other_columns_are_rejected(column):
    (part,) = delivery(0, [7]).parts
    assert [[{"n": 7}]] == [rows.to_pylist() for rows in result_rows(part, pa.schema([("n", pa.int64())]))]
    with pytest.raises(InvalidConfig, match="have other columns"):
        list(result_rows(part, pa.schema([column])))
