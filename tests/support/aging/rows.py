"""The database rows of an old pipeline."""

import time

from sqlalchemy import insert, inspect
from sqlalchemy.orm import Session

from ops.alerts import incidents
from ops.drivers import restarts
from pipelines.metastore.registry import ROWS_KEPT, BatchRow, RecoveryRow

YEAR_S = 365 * 86_400


def fill_tables(registry, name, years):
    """Add the history of a pipeline that has run. In a year, each table reaches the size at which it is pruned."""
    deployed_at, now = registry.pipeline(name).deployed_at, time.time()
    batch = _values(registry.newest_batches(name)[0]) | {"records": 0, "dead_letters": 0, "late_records": 0}
    recovery = _values(registry.recoveries(name)[-1])
    restart = {"deployed_at": deployed_at, "attempt": 1, "actor": "agent", "cause": "killed", "log": "line\n" * 500}
    incident = {"fingerprint": "f", "name": "RollforwardDriverDown", "labels": {}, "annotations": {}, "job": ""}

    def rows(per_year, values, *times):
        ages_s = (number * YEAR_S / per_year for number in range(int(per_year * years), 0, -1))
        return [{"pipeline": name, **values, **dict.fromkeys(times, now - age_s)} for age_s in ages_s]

    tables = {
        BatchRow: rows(ROWS_KEPT, batch, "finished_at"),
        RecoveryRow: rows(ROWS_KEPT, recovery, "finished_at"),
        restarts.RestartRow: rows(
            restarts._ROWS_KEPT, restart | {"counts": False, "reported": True}, "detected_at", "ended_at"
        ),
        incidents.IncidentRow: rows(incidents.KEPT, incident, "starts_at", "opened_at", "seen_at", "closed_at"),
    }
    for table, values in tables.items():
        with Session(registry.engine) as session, session.begin():
            session.execute(insert(table), values)


def _values(row):
    return {each.key: getattr(row, each.key) for each in inspect(type(row)).column_attrs if each.key != "id"}
