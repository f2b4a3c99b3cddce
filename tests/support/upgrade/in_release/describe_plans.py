"""Prints the release's plans for a SQL file, and the text by which it routes the dead letters of malformed records.

Usage: describe_plans.py SQL_FILE RECORDS_FILE. The second is a JSON list of {source, key, value}, bytes in hex.
"""

import json
import sys
from pathlib import Path

import pyarrow as pa

from pipelines.engine.deadletters import dead_letters
from pipelines.engine.decode import decoder
from pipelines.engine.merge import state_parts
from pipelines.engine.records import GivenRecords
from pipelines.plan import plan_hash, query_to_json
from pipelines.sql import parse_pipeline
from statestore.partitioner import task_of

queries = parse_pipeline(Path(sys.argv[1]).read_text(), pipeline="upgrade", default_tasks=6).queries
plans = {
    query.name: {
        "text": query_to_json(query),
        "hash": plan_hash(query),
        "state_types": [part.type for aggregate in query.aggregates for part in state_parts(aggregate)],
    }
    for query in queries
}

letters = []
for record in json.loads(Path(sys.argv[2]).read_text()):
    query = next(query for query in queries if query.source.name == record["source"].upper())
    key, value = (pa.array([bytes.fromhex(record[part])]) for part in ("key", "value"))
    [rows] = decoder(query.source, (), lambda *_: None)([GivenRecords(0, key, value, pa.array([7]), pa.array([1000]))])
    assert rows.column("__error").null_count == 0, record
    [text] = dead_letters(rows.column("__error"), rows.column("__raw")).to_pylist()
    letters.append({"query": query.name, **record, "text": text, "task": task_of(text.encode(), 6)})

print(json.dumps({"plans": plans, "dead_letters": letters}))
