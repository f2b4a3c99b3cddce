"""Downsamples the runless events that the sensors report, which Dagster would otherwise keep forever.

For each asset and event type, all events of the last `ALL_KEPT` are kept, and one per hour back to `HOURLY_KEPT`. The
latest event is always kept, because the sensors continue from it. For a partition, only the latest event is kept.
Dagster has no API for this, so the rows are deleted directly.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import dagster as dg
from dagster._core.storage.event_log import SqlEventLogStorage, SqliteEventLogStorage
from dagster._core.storage.event_log.schema import AssetCheckExecutionsTable as Checks
from dagster._core.storage.event_log.schema import AssetEventTagsTable as Tags
from dagster._core.storage.event_log.schema import SqlEventLogStorageTable as Events
from sqlalchemy import Row, or_, select

ALL_KEPT, HOURLY_KEPT = timedelta(days=2), timedelta(days=90)
_NO_RUN = ""
_AT_ONCE = 500
_ASSET_EVENTS = (dg.DagsterEventType.ASSET_MATERIALIZATION.value, dg.DagsterEventType.ASSET_OBSERVATION.value)


def thin_events(instance: dg.DagsterInstance, keys: Sequence[dg.AssetKey], *, now: datetime) -> int:
    """Delete old events without a run from these assets; returns how many."""
    storage = instance.event_log_storage
    if not isinstance(storage, SqlEventLogStorage):
        return 0
    # Dagster stores times in UTC without a zone.
    now = now.astimezone(UTC).replace(tzinfo=None)
    names = [key.to_string() for key in keys]
    count = sum(_thin_asset_events(storage, name, now) + _thin_check_results(storage, name, now) for name in names)
    if isinstance(storage, SqliteEventLogStorage) and names:
        # With SQLite each event is also copied into its run's own database, where nothing reads it without a run.
        is_check = Events.c.dagster_event_type == dg.DagsterEventType.ASSET_CHECK_EVALUATION.value
        old = Events.delete().where(Events.c.timestamp < now - ALL_KEPT, or_(Events.c.asset_key.in_(names), is_check))
        with storage.run_connection(_NO_RUN) as connection:
            connection.execute(old)
    return count


def _thin_asset_events(storage: SqlEventLogStorage, asset: str, now: datetime) -> int:
    wanted = select(Events.c.id, Events.c.dagster_event_type, Events.c.timestamp, Events.c.partition).where(
        Events.c.asset_key == asset, Events.c.run_id == _NO_RUN, Events.c.dagster_event_type.in_(_ASSET_EVENTS)
    )
    with storage.index_connection() as connection:
        rows = connection.execute(wanted.order_by(Events.c.id.desc())).all()
    surplus = [*_surplus([row for row in rows if row.partition is None], now), *_superseded(rows)]
    for start in range(0, len(surplus), _AT_ONCE):
        ids = [row[0] for row in surplus[start : start + _AT_ONCE]]
        with storage.index_connection() as connection:
            connection.execute(Tags.delete().where(Tags.c.event_id.in_(ids)))
            connection.execute(Events.delete().where(Events.c.id.in_(ids)))
    return len(surplus)


def _thin_check_results(storage: SqlEventLogStorage, asset: str, now: datetime) -> int:
    wanted = select(
        Checks.c.id, Checks.c.check_name, Checks.c.evaluation_event_timestamp, Checks.c.evaluation_event_storage_id
    ).where(Checks.c.asset_key == asset, Checks.c.run_id == _NO_RUN)
    with storage.index_connection() as connection:
        surplus = list(_surplus(connection.execute(wanted.order_by(Checks.c.id.desc())).all(), now))
    for start in range(0, len(surplus), _AT_ONCE):
        rows = surplus[start : start + _AT_ONCE]
        with storage.index_connection() as connection:
            connection.execute(Events.delete().where(Events.c.id.in_([row[3] for row in rows])))
            connection.execute(Checks.delete().where(Checks.c.id.in_([row[0] for row in rows])))
    return len(surplus)


def _superseded(rows: Sequence[Row[*tuple[Any, ...]]]) -> Iterator[Row[*tuple[Any, ...]]]:
    """Yield each Dagster asset event that has a later event of the same type and partition.

    `rows` must be newest first.
    """
    seen: set[tuple[str, str]] = set()
    for row in rows:
        if row.partition is not None and (row.dagster_event_type, row.partition) in seen:
            yield row
        seen.add((row.dagster_event_type, row.partition))


def _surplus(rows: Sequence[Row[*tuple[Any, ...]]], now: datetime) -> Iterator[Row[*tuple[Any, ...]]]:
    """Yield the old asset events that downsampling deletes.

    `rows` must be newest first, and each must start with the event's id, type and time.
    """
    hours: dict[str, datetime] = {}
    for row in rows:
        kind, at = row[1], row[2]
        hour = at.replace(minute=0, second=0, microsecond=0)
        if kind in hours and (at < now - HOURLY_KEPT or (at < now - ALL_KEPT and hour == hours[kind])):
            yield row
        hours[kind] = hour
