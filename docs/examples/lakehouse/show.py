import sys

import pyarrow as pa
from deltalake import DeltaTable, QueryBuilder

table = DeltaTable(f"lake/{sys.argv[1]}")
rows = QueryBuilder().register("t", table).execute("SELECT * FROM t ORDER BY 1")
print(pa.table(rows).to_pandas().to_string(index=False))
