"""Reads a Delta table in a way that every supported version of deltalake has."""

import pyarrow as pa
from deltalake import DeltaTable, QueryBuilder


def read_delta(path):
    return pa.table(QueryBuilder().register("t", DeltaTable(path)).execute("SELECT * FROM t"))
