"""Plays a generated history on Rollforward, and beside it on stock Spark, whose rows are the right ones."""

import json
from collections import Counter
from contextlib import closing, nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
from confluent_kafka import Producer
from pyspark.errors import StreamingQueryException

from pipelines.admin.stages import QueryRewrite
from pipelines.scripts.deployment.definition import STATE
from statestore.errors import InvalidInput, Unavailable
from statestore.kafka.admin import Admin
from statestore.kafka.reader import Reader
from statestore.objects.local import LocalObjects
from tests.support.differential.histories import (
    DELETIONS,
    GROWS,
    NEW_VARIABLE,
    RECREATED,
    RESTART,
    SINK_FAILS,
    STOPS,
    WITH_COMMA,
)
from tests.support.differential.operated import OnRollforward, OnSpark

_STORAGE_ERROR = "I/O error in the storage folder"


class World:
    """A source topic, and jobs that read it."""

    def __init__(self, session, settings, topic, folder, exits):
        self.settings, self.topic, self.partitions = settings, topic, 1
        self.admin = Admin(settings.kafka_config())
        self.admin.create(topic, partitions=1, settings={})
        self._session, self._folder, self._exits = session, folder, exits

    def job(self, kind=OnRollforward, folder="ours", **options):
        job = kind(self._session, self.settings, self.topic, self._folder / folder, **options)
        return self._exits.enter_context(closing(job))

    def twin(self):
        """Another world, with a topic of its own."""
        return World(self._session, self.settings, f"{self.topic}_twin", self._folder / "twin", self._exits)

    def configure(self, **settings):
        self.settings = self.settings.model_copy(update=settings)

    def send(self, *values):
        producer = Producer({"bootstrap.servers": self.settings.bootstrap_servers})
        for number, value in enumerate(values):
            text = value if isinstance(value, str) else json.dumps(value)
            producer.produce(self.topic, text.encode(), partition=number % self.partitions)
        assert 0 == producer.flush(30)

    def apply(self, event, jobs):
        if event == GROWS:
            self.partitions += 1
            self.admin.add_partitions(self.topic, self.partitions)
        elif event == RECREATED:
            self.admin.delete([self.topic])
            self.admin.await_gone(self.topic)
            self.admin.create(self.topic, partitions=self.partitions, settings={})
        for job in jobs:
            job.delete(*DELETIONS.get(event, ()))


class Stopped(Exception):
    """The history has ended in a clear error that it was allowed to end in."""


class Player:
    """`events` counts what has really taken place, which may be less than the history has drawn.

    The reference reads a topic of its own. It skips bad records, and gets their corrections as new ones.
    """

    def __init__(self, world, history):
        self.events = Counter()
        self._history, self._world, self._twin = history, world, world.twin()
        options = {"sink": history.sink, "mode": history.mode}
        self._reference = self._twin.job(OnSpark, **options)
        # These two share their sink and checkpoint location, and take turns.
        self._ours, self._stock = world.job(**options), world.job(OnSpark, **options)
        self._job = self._stock if history.rounds[0].on_spark else self._ours
        self._committed, self._skipped = {}, []

    def play(self):
        """Raises `Stopped`."""
        for number, step in enumerate(self._history.rounds):
            print(f"round {number}")
            if number and self._job is self._ours and self._history.is_compacted:
                self.events["compaction"] += self._ours.await_compaction()
            if step.on_spark and self._job is self._ours:
                self._export(step)
            elif not step.on_spark and self._job is self._stock:
                self._import()
            self._play(step)
            if step.replays:
                self._replay()
        if self._history.bad_deploy is not None:
            self._undo(self._history.bad_deploy)

    def _undo(self, bad_deploy):
        """The replay must write the rows of a job that never had the bug, and that got the records run by run."""
        ours, good = self._ours, self._ours.version
        point, earlier = ours.run_to_point(), _without_batch_ids(self._reference)
        ours.deploy(replace(good, condition="NOT key <=> 'a'"))
        for records in bad_deploy.records:
            self._world.send(*records)
            self._twin.send(*records)
            self._reference.run()
            if bad_deploy.fault and records is bad_deploy.records[-1]:
                self._run(ours, bad_deploy.fault)
            else:
                ours.run_to_point()
        if self._history.is_compacted:
            ours.await_compaction()
        ours.deploy(good)
        ours.restore(point)
        written = _without_batch_ids(ours)
        ours.run()
        assert _without_batch_ids(self._reference) - earlier == _without_batch_ids(ours) - written
        self.events["rewind"] += 1

    def _play(self, step):
        for world, job in ((self._world, self._job), (self._twin, self._reference)):
            world.apply(step.event, [job])
            world.send(*step.records)
        if step.event:
            self.events[step.event] += 1
        if cause := STOPS.get(step.event):
            with pytest.raises((InvalidInput, StreamingQueryException), match=f"{cause}.*hint: "):
                self._ours.run()
            self._compare()
            raise Stopped(cause)
        self._change(step)
        with _spy(QueryRewrite, "last_first") as rollback:
            self._through_outage(step, partial(self._run, self._job, step.fault))
        self.events[f"rollback after {step.change}"] += rollback.call_count
        self._reference.deploy(replace(step.version, skips_bad=True))
        self._run(self._reference, step.fault)
        self._reference.discard_uncommitted_state()
        self._note_skipped()
        self._compare()
        if self._job is self._ours and not step.fault:
            self._ours.snapshot()

    def _change(self, step):
        is_first = self._job.version is None
        if step.change == RESTART:
            self._job.change_variable(step.version)
        elif step.change:
            try:
                self._job.deploy(step.version, same_code=step.change == NEW_VARIABLE)
            except InvalidInput as error:
                assert self._history.changes_key and "changed: key expressions" in str(error), error
                raise Stopped(str(error)) from error
        if self._job is self._ours and is_first:
            self._deployed()
        elif self._job is self._ours and step.change:
            self.events[step.change] += 1

    def _deployed(self):
        assert self._history.on_engine == bool(self._ours.stages())
        if self._history.is_compacted:
            self._ours.hasten_compaction()

    def _run(self, job, fault):
        if fault and fault != SINK_FAILS:
            job.run_killed(fault)
            self.events["kill"] += job is self._ours
            return
        # A file sink does not fail on a batch without rows.
        try:
            with job.broken_sink() if fault else nullcontext():
                job.run()
        except StreamingQueryException as error:
            if not fault or _STORAGE_ERROR in str(error):
                raise
            self.events[SINK_FAILS] += job is self._ours

    def _through_outage(self, step, action):
        """An action that fails on the storage must have delivered nothing, and must work once the storage is back."""
        if not step.storage_fails:
            action()
            return
        try:
            with self._ours.broken_storage(), _spy(LocalObjects, "_failed") as failed:
                action()
            self.events["storage error, survived"] += failed.called
        except (Unavailable, StreamingQueryException) as error:
            assert _STORAGE_ERROR in str(error)
            self.events["storage error, reported"] += 1
            self._compare()
            action()

    def _export(self, step):
        if self._history.on_engine:
            try:
                self._through_outage(step, self._ours.export)
            except InvalidInput as error:
                assert self._ours.export_obstacle(), f"deploy has not predicted: {error}"
                raise Stopped(str(error)) from error
        self.events["export" if self._history.on_engine else "handover of the checkpoint"] += 1
        self._stock.deploy(self._ours.version)
        self._job = self._stock

    def _import(self):
        if self._ours.version is not None:
            self._ours.drop()
        try:
            self._ours.deploy(self._stock.version, start_from=STATE)
        except InvalidInput as error:
            assert self._history.is_rewritten and "cannot be imported" in str(error) and error.hint, error
            raise Stopped(str(error)) from error
        self.events["import" if self._history.on_engine else "handover of the checkpoint"] += 1
        self._deployed()
        self._job = self._ours

    def _note_skipped(self):
        """Find the bad records in the batches that the reference has committed since the last call."""
        starts, self._committed = self._committed, self._reference.committed_offsets()
        if self._reference.version.parses_commas:
            return
        reader = Reader(self._twin.settings.kafka_config())
        for partition, end in self._committed.items():
            for chunk in reader.read(self._twin.topic, partition, start=starts.get(partition, 0), end=end):
                self._skipped += [each.value.decode() for each in chunk if WITH_COMMA.encode() in each.value]

    def _replay(self):
        """Replay every letter that was ever written. Only those of the records that Spark has skipped may be taken."""
        letters = self._ours.letters()
        assert len(self._skipped) == self._ours.replay(letters, _corrected), letters
        self.events["replayed letter"] += len(self._skipped)
        self.events["superseded letter"] += sum(each["superseded"] for each in letters)
        if self._skipped:
            self._twin.send(*map(_corrected, self._skipped))
            self._skipped = []
            self._ours.run()
            self._reference.run()
            self._compare()

    def _compare(self):
        expected, found = self._reference.counted_rows(), self._job.counted_rows()
        assert expected == found, f"missing: {expected - found}, surplus: {found - expected}"
        self.events["compared row"] += found.total()


def _without_batch_ids(job):
    return Counter(repr(row | {"batch": None}) for row in job.rows())


def _corrected(value):
    return value.replace(WITH_COMMA, "700")


def _spy(owner, method):
    return patch.object(owner, method, autospec=True, side_effect=getattr(owner, method))
