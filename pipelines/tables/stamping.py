"""Stamps the Delta commits of a query's sink, and those that its function makes during its calls.

The script's own session is stamped only while such a call runs. What the script writes at other times is not replayed, so
a rewind has to take it for another writer's.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from pyspark.sql import SparkSession

from pipelines.spark.java import is_stopped
from pipelines.tables.delta.log import NOTE_OPTION as NOTE_OPTION
from pipelines.tables.delta.log import NOTE_SETTING as NOTE_SETTING
from pipelines.tables.formats import format_named
from pipelines.tables.open import open_sink
from pipelines.tables.owner import AFTER_READING, is_stamp, stamps_of, with_batch, with_revision
from pipelines.tables.writer import Writer
from pipelines.tables.writes.base import Write

# The number of running calls, by the id of a script's session.
_calls: Counter[int] = Counter()
_counting = threading.Lock()


def with_stamp(session: SparkSession, writer: Writer, owner: str, revision: int) -> Writer:
    """The writer of the query "pipeline/query", with a stamp if its sink takes one and has no note of the script."""
    if NOTE_OPTION in writer.options or _has_own_note(session):
        return writer
    takes_notes = format_named(open_sink(session, writer).spec.format).has_versions
    return replace(writer, stamp=with_revision(stamps_of(owner)[0], revision)) if takes_notes else writer


@contextmanager
def stamping(
    owner: str, revision: int, batch_id: int | None, *, batch: SparkSession, script: SparkSession
) -> Iterator[None]:
    """Encloses a call of the query "pipeline/query". A note that the script has set itself stays.

    batch_id: None in a backfill.
    batch: the session of the call's rows, which no other query has.
    script: the session in which the query was made. Its commits can name only the pipeline.
    """
    own, of_pipeline = (with_revision(each, revision) for each in stamps_of(owner))
    _stamp(batch, own if batch_id is None else with_batch(own, batch_id))
    with _counting:
        _stamp(script, of_pipeline)
        _calls[id(script)] += 1
    try:
        yield
    finally:
        with _counting:
            _calls[id(script)] -= 1
            if not _calls[id(script)]:
                del _calls[id(script)]
                if not is_stopped(script) and is_stamp(_note(script)):
                    script.conf.unset(NOTE_SETTING)


def is_stamped(write: Write) -> bool:
    """Whether the commit of a function's write will have a stamp."""
    return not write.option(NOTE_OPTION) and is_stamp(_note(write.frame.sparkSession))


@contextmanager
def after_reading(batch: SparkSession) -> Iterator[None]:
    """Encloses an append whose rows depend on its table. `batch` has a stamp."""
    stamp = _note(batch)
    batch.conf.set(NOTE_SETTING, stamp + AFTER_READING)
    try:
        yield
    finally:
        if not is_stopped(batch):
            batch.conf.set(NOTE_SETTING, stamp)


def _stamp(session: SparkSession, stamp: str) -> None:
    if not _has_own_note(session):
        session.conf.set(NOTE_SETTING, stamp)


def _has_own_note(session: SparkSession) -> bool:
    note = session.conf.get(NOTE_SETTING, None)
    return note is not None and not is_stamp(note)


def _note(session: SparkSession) -> str:
    return session.conf.get(NOTE_SETTING, None) or ""
