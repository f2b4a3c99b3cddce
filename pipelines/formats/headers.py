"""The HEADERS and HEADER('name') columns of a source."""

from __future__ import annotations

import pyarrow as pa

from pipelines.formats.arrow_types import arrow_type
from pipelines.formats.records import Records
from pipelines.plan import Column


def header_column(column: Column, records: Records) -> pa.Array:
    """One of `Source.headers` for each record. Of several headers with one name, the last counts."""
    headers, type_ = records.record_headers or [()] * len(records), arrow_type(column.type)
    if pa.types.is_list(type_):
        return pa.array([list(each) for each in headers], type_)
    return pa.array([dict(each).get(column.field) for each in headers], type_)
