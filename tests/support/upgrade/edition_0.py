"""Definitions as commit 61e590fc stored them. `python -m tests.support.upgrade.edition_0`, run at that commit, writes the file."""

import json
from pathlib import Path

from pipelines.metastore.decide import decide
from pipelines.metastore.statement import deploy_script, sql_statement
from pipelines.testing.definitions import EveryTopic, Memory
from tests.support.flows import SOURCES

FILE = Path(__file__).parent / "golden" / "edition_0.json"
SQL = f"""{SOURCES}
CREATE STREAM copied AS SELECT * FROM s;
INSERT INTO copied WITH (query_id='more') SELECT k, c, w AS v FROM u;
CREATE TABLE counted AS SELECT k, COUNT(*) n FROM s GROUP BY k HAVING COUNT(*) > 1;
CREATE TABLE both_keys AS SELECT * FROM a RIGHT JOIN b ON a.id = b.id WHERE x > 1;
CREATE TABLE names AS SELECT b_id, b_name FROM both_keys;
CREATE STREAM three AS SELECT b.id, a.id, v FROM s LEFT JOIN a ON c = a.id JOIN b ON c = b.id AND name <> 'x';
"""
STATEMENT = "CREATE OR REPLACE TABLE alone AS SELECT * FROM p.a RIGHT JOIN p.b ON a.id = b.id;"

if __name__ == "__main__":
    memory, stored = Memory(), []
    for statement in (deploy_script(SQL, "p"), sql_statement(STATEMENT)):
        changes = decide(statement, memory, EveryTopic()).changes
        memory.apply(changes)
        stored += [[change.kind, change.name, change.body] for change in changes]
    FILE.write_text(json.dumps(stored, indent=1) + "\n")
