"""Operates the pipelines of some queries as a user does: deploys, input, rewinds and backfills."""

import json
import re
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pyarrow.parquet as pq
import pytest
from confluent_kafka import Producer
from deltalake import DeltaTable

from ops.actions.backfill import backfill, periods_of
from ops.actions.replace import switch_driver
from ops.drivers import control
from ops.scripts.deploy import deploy_script
from ops.undo.rewind import preview, rewind
from pipelines.metastore.deploy import log_of
from pipelines.metastore.standing_warnings import UNDECLARED_WRITE, StandingWarnings
from pipelines.plan.backfills import BackfillOptions
from pipelines.scripts.compiler.lake import stays_on_engine
from pipelines.scripts.deployment.definition import Request
from pipelines.undo.queries import queries_of
from statestore.errors import InvalidInput
from statestore.kafka.admin import Admin
from tests.support.repairs.histories import START_S
from tests.support.repairs.scripts import script_of
from tests.support.repairs.shapes import (
    ADD,
    APPEND_AND_ADD,
    DATABASE,
    DELTA,
    FILES,
    FOLLOWING,
    FUNCTIONS,
    HOUR_S,
    SHOPS,
    SINGLE,
    SKEWED,
    UPSERT,
)

_COLUMNS = "ts timestamp, shop string, amount long"
_PARTITIONS = 3


class Lake:
    """The topics, tables and pipelines of these queries. All but those in another pipeline are in the pipeline `name`."""

    def __init__(self, scripts, session, settings, name, folder, queries):
        self.name, self.queries, self.records = name, {each.name: each for each in queries}, []
        self._drivers, self._registry = scripts.drivers, scripts.registry
        self._session, self._settings, self._folder = session, settings, folder
        self._producer = Producer({"bootstrap.servers": settings.bootstrap_servers})
        self._rounds, self._others = 0, {}
        self._topics = {each.topic for each in queries if each.topic}
        layouts = {f"{name}-{each}": (1 if each == SINGLE else _PARTITIONS, {}) for each in self._topics}
        Admin(settings.kafka_config()).create_all(layouts)
        with closing(sqlite3.connect(folder / "sums.db")) as database:
            database.execute("CREATE TABLE sums (second, shop, amount, PRIMARY KEY (second, shop))")
        (folder / "link").symlink_to(folder / "tables")
        for query in queries:
            merged = {ADD: query.name, UPSERT: query.name, APPEND_AND_ADD: f"{query.name}_totals"}.get(query.sink)
            for table in filter(None, (query.upstream, merged)):
                session.sql(f"CREATE TABLE delta.`{self._table(table)}` ({_COLUMNS}) USING delta")
            if query.joins:
                self.add_shops(query.joins, SHOPS)

    def _table(self, name):
        return self._folder / "tables" / name

    def _pipeline_of(self, query):
        return f"{self.name}_other" if query.is_in_other_pipeline else self.name

    @property
    def _pipelines(self):
        return sorted(set(map(self._pipeline_of, self.queries.values())))

    @property
    def row(self):
        return self._registry.pipeline(self.name)

    # Deploying and running.

    def begin(self):
        """Deploy and start the first revisions."""
        placed = {name for name, query in self.queries.items() if query.is_placed_on_engine}
        with patch(
            "pipelines.scripts.compiler.planner.stays_on_engine",
            lambda request: request.name in placed or stays_on_engine(request),
        ):
            for pipeline in self._pipelines:
                self._deploy(pipeline, {}, {}, replaces=False)
        assert placed <= {each["name"] for each in self.row.script["queries"] if each["stages"]}
        for pipeline in self._pipelines:
            control.start(self._settings, self._registry, pipeline)

    def replace(self, bugs, redefinitions=()):
        """Deploy the next revision, with these bugs and changes of tables' definitions by query."""
        before = self.row
        self._deploy(self.name, bugs, dict(redefinitions), replaces=True)
        switch_driver(self._settings, self._registry, before)
        self.catch_up()

    def _deploy(self, pipeline, bugs, redefinitions, *, replaces):
        queries = [each for each in self.queries.values() if self._pipeline_of(each) == pipeline]
        constants = {"SERVERS": self._settings.bootstrap_servers, "FOLDER": str(self._folder), "PREFIX": self.name}
        file = self._folder / f"{pipeline}.py"
        file.write_text(script_of(queries, bugs, redefinitions, **constants))
        idempotent = tuple(f"{each.name}=ts,shop" for each in queries if each.sink in (DATABASE, UPSERT))
        declared = (each.name for each in queries if each.sink in FUNCTIONS and each.is_declared)
        tables = {name: (str(self._table(name)),) for name in declared}
        request = Request(pipeline, file, replaces=replaces, idempotent=idempotent, written_tables=tables)
        deploy_script(request, self._settings, self._registry)

    def start(self):
        control.start(self._settings, self._registry, self.name)

    def stop(self):
        control.stop(self._settings, self._registry, self.name)

    def add_shops(self, table, regions):
        values = ", ".join(map(repr, regions.items()))
        rows = self._session.sql(f"SELECT * FROM VALUES {values} AS shops(shop, region)")
        rows.coalesce(1).write.format("delta").mode("append").save(str(self._table(table)))

    def share(self, table):
        """Append a row as another program, and compact the table."""
        rows = self._others.setdefault(table, [])
        rows.append((len(rows), "other", 1))
        name = f"delta.`{self._table(table)}`"
        self._session.sql(f"INSERT INTO {name} VALUES (timestamp_seconds({rows[-1][0]}), 'other', 1)")
        self._session.sql(f"OPTIMIZE {name}")

    def promise(self, query):
        """The value of `--writes` for a function."""
        return f"{query}={self._table(query)}"

    def process(self, records):
        """Send a round of records, and wait until all sinks have their results."""
        for topics in (self._topics - {FOLLOWING}, self._topics & {FOLLOWING}):
            for topic in topics:
                for number, record in enumerate(records):
                    partition = {SINGLE: 0, SKEWED: self._rounds}.get(topic, self._rounds + number) % _PARTITIONS
                    value = json.dumps(record._asdict())
                    self._producer.produce(f"{self.name}-{topic}", value, record.shop, partition=partition)
            assert 0 == self._producer.flush(30)
            if topics:
                self.catch_up()
        self.records += records
        self._rounds += 1

    def catch_up(self):
        """A query comes after the one whose table it reads."""
        for query in self.queries.values():
            self._drivers[self._pipeline_of(query)].catch_up(query.name)

    # Repairs.

    def preview(self, request):
        return preview(self._settings, self._registry, self.name, request)

    def rewind(self, request):
        return rewind(self._settings, self._registry, self.name, request).plan

    def backfill(self, query, hours):
        """Backfill a `range` of hours."""
        self._backfill(query, *((START_S + hour * HOUR_S) * 1000 for hour in (hours.start, hours.stop)), {})

    def run_owed_backfills(self):
        for owed in self.warnings():
            self._backfill(owed.query, owed.from_ms, owed.to_ms, owed.options)

    def _backfill(self, query, from_ms, to_ms, fields):
        options, driver = BackfillOptions(**fields), self._drivers[self.name]
        (plan,) = periods_of(self._registry, self.name, query, options)
        backfill(
            *(self._registry, self.name, plan),
            from_ms=from_ms,
            to_ms=to_ms,
            dry_run=False,
            timeout_s=120,
            on_asked=lambda _request: driver.look_for_requests(),
            options=options,
            settings=self._settings,
        )

    def require_rejected(self, repair, reasons):
        """Calling `repair` must fail with all these patterns in its error, and change nothing."""
        before, points = self._state(), self._points()
        with pytest.raises(InvalidInput) as rejected:
            repair()
        assert [] == [each for each in reasons if not re.search(each, str(rejected.value))], str(rejected.value)
        after = self._state()
        assert before == after, [part for part in before if before[part] != after[part]]
        # A running driver may add one.
        assert points <= self._points()

    # What there is to see.

    def rows(self, name):
        query = self.queries[name]
        if query.sink == DATABASE:
            with closing(sqlite3.connect(self._folder / "sums.db")) as database:
                return sorted(database.execute("SELECT * FROM sums"))
        reader = self._session.read.format(DELTA if query.sink in FUNCTIONS else query.sink)
        rows = (reader.schema(_COLUMNS) if query.sink == FILES else reader).load(str(self._table(name)))
        return sorted(map(tuple, rows.selectExpr("unix_seconds(ts)", "shop", "amount").collect()))

    def definition(self, name):
        """The types by column, and the partition columns. A file sink has them only in its files and folders."""
        path = self._table(name)
        if self.queries[name].sink == FILES:
            files = list(path.rglob("*.parquet"))
            types = {each.name: str(each.type) for file in files for each in pq.read_schema(file)}
            return types, sorted({file.parent.name.partition("=")[0] for file in files if file.parent != path})
        table = DeltaTable(path)
        return {each.name: each.type.type for each in table.schema().fields}, table.metadata().partition_columns

    def right_rows(self, name):
        """The query's rows in a run without the incident."""
        return sorted([*map(tuple, self.queries[name].model(self.records)), *self._others.get(name, ())])

    def require_right(self, names):
        for name in names:
            right, found = self.right_rows(name), self.rows(name)
            assert right == found, f"{name} has {found}, and should have {right}"

    def warnings(self):
        """Those about rows. A function that forgets a table has another one for as long as it runs."""
        return [each for each in StandingWarnings(self._registry.engine).of(self.row) if each.kind != UNDECLARED_WRITE]

    def first_ms(self):
        """The time by which each query of the stopped pipeline had its point before the first record."""
        firsts = [each.points[0] for each in self._rewindable(self.name)]
        assert all(each.batch < 0 for each in firsts)
        return max(each.at_ms for each in firsts)

    def _rewindable(self, pipeline):
        return queries_of(self._settings, self._registry, self._registry.pipeline(pipeline)).values()

    def _points(self):
        queries = (each for pipeline in self._pipelines for each in self._rewindable(pipeline))
        return {(query.name, point.batch, point.at_ms) for query in queries for point in query.points}

    def _state(self):
        files = (path for path in (self._folder / "tables").rglob("*") if path.is_file())
        rows = map(self._registry.pipeline, self._pipelines)
        return {
            "files": {path: path.read_bytes() for path in files},
            "database": [self.rows(name) for name, query in self.queries.items() if query.sink == DATABASE],
            "offsets": {each.name: self._offsets(each) for name in self._pipelines for each in self._rewindable(name)},
            "pipelines": [(row.revision, row.desired, row.rewind) for row in rows],
            "drivers": dict(self._drivers),
            "warnings": self.warnings(),
        }

    def _offsets(self, query):
        if query.stages:
            return {each.slot: each.end for each in log_of(query.stages[0], self._settings).planned().ranges}
        return {path.name: path.read_text() for path in self._folder.glob(f"checkpoints/{query.name}/offsets/[0-9]*")}
