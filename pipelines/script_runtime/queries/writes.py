"""Records in the metastore what a running script reads and writes, and the guarantees of its functions' writes."""

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import structlog

from pipelines.config.masking import without_secrets
from pipelines.config.settings import Settings
from pipelines.driver.reporter import ReportQueue
from pipelines.metastore.embedded import execute
from pipelines.metastore.function_calls import Calls
from pipelines.metastore.statement import Job, Statement, add_query
from pipelines.plan.refs import QueryRefs, SinkRef
from pipelines.plan.targets import FURTHER, is_declarable
from pipelines.scripts.deployment.declared_tables import TABLES_MAX
from pipelines.scripts.deployment.definition import QueryRecord, Script
from pipelines.tables.write_terms import AT_LEAST_ONCE
from statestore.errors import InvalidInput, text_of
from statestore.failpoints import reach

log = structlog.get_logger()
# A function may write to a new folder in every batch, and each report is a command in the log.
_REPORTS_MAX = 20
_RETRY_S = 2.0


class WriteReports:
    """Records in the metastore what a script's `foreachBatch` functions write to, and how often writes are repeated.

    It does so in the background, so that a batch does not wait for the metastore, except in `record_target`.
    """

    def __init__(self, pipeline: str, script: Script, settings: Settings) -> None:
        self._pipeline, self._script, self._settings = pipeline, script, settings
        self._writes = {query.name: {write[:2]: write for write in query.writes} for query in script.queries}
        self._refs = {
            (query.name, write[:2]): ref.to_json()
            for query in script.queries
            for write, ref in zip(query.writes, query.written, strict=True)
        }
        self._counts = {name: len(writes) for name, writes in self._writes.items()}
        self._repeats = {
            query.name: {(kind, target): count for kind, target, count in query.repeated_writes}
            for query in script.queries
        }
        self._plain_appends = {query.name: list(query.plain_appends) for query in script.queries}
        self._records = {query.name: query for query in script.queries}
        self._calls: dict[str, Calls] = {}
        self._targets: dict[str, dict[str, bool]] = {}
        self._lineage_reports: Counter[str] = Counter()
        self._reports = ReportQueue(pipeline)
        self._closed, self._recording = threading.Event(), threading.Lock()

    def report_lineage(self, record: QueryRecord) -> None:
        """Queue a report of what a query reads and writes if that has changed. A new query has just stored its own."""
        name = record.name
        known = self._records.setdefault(name, record)
        is_function = record.declared.sink.is_batch_function
        outputs = (
            tuple(dict.fromkeys((*known.outputs, *record.outputs))) if is_function else record.outputs or known.outputs
        )
        now = replace(known, sources=record.sources, change_options=record.change_options, outputs=outputs)
        now = replace(now, declared_tables=record.declared_tables, lookups=record.lookups)
        if now != known and self._lineage_reports[name] < _REPORTS_MAX:
            self._records[name] = now
            self._lineage_reports[name] += 1
            sources, options = list(map(list, now.sources)), list(map(list, now.change_options))
            declared = {"declared_tables": list(now.declared_tables), "lookups": list(map(list, now.lookups))}
            self._put(name, sources=sources, change_options=options, outputs=list(outputs), **declared)
        self._report_verdict(record)

    def report_in_use(self, query: str, refs: QueryRefs, state: str) -> None:
        """Queue a report of what a query uses, unless the metastore shows that. `state` is as in its record."""
        known, in_use = self._records[query], refs.texts(state)
        if in_use != known.current and self._lineage_reports[query] < _REPORTS_MAX:
            self._records[query] = replace(known, in_use=in_use, in_use_refs=refs.to_json())
            self._lineage_reports[query] += 1
            self._put(query, in_use=list(in_use), in_use_refs=refs.to_json())

    def report_differences(self, record: QueryRecord) -> None:
        """Queue a report of how a query differs from Spark, unless the metastore shows that."""
        known = self._records[record.name]
        if record.differences is not None and record.differences != known.differences:
            self._records[record.name] = replace(known, differences=record.differences)
            self._put(record.name, differences=list(record.differences))

    def report_rewind_obstacle(self, record: QueryRecord) -> None:
        """Queue a report of why a query cannot be rewound, or that it now can, unless the metastore shows that."""
        known = self._records[record.name]
        if record.rewind_obstacle != known.rewind_obstacle:
            self._records[record.name] = replace(known, rewind_obstacle=record.rewind_obstacle)
            self._put(record.name, rewind_obstacle=record.rewind_obstacle)

    def _report_verdict(self, record: QueryRecord) -> None:
        """Queue a report of what a query's plan allows and joins, unless the metastore shows that."""
        known = self._records[record.name]
        if record.verdict not in (None, known.verdict) and self._lineage_reports[record.name] < _REPORTS_MAX:
            self._records[record.name] = replace(known, replay=record.replay)
            self._lineage_reports[record.name] += 1
            self._put(record.name, replay=record.replay)

    def report_start(self, query: str) -> None:
        """Queue a report that the script has started a known query which its deploy has not seen."""
        self._put(query, has_started=True)

    def report_output(self, query: str, location: str) -> None:
        """Add the location of a `foreachBatch` function's write, if it has one, to the query's `outputs`."""
        known = self._records[query]
        if location and location not in known.outputs and len(known.outputs) < _REPORTS_MAX:
            self.report_lineage(replace(known, outputs=(*known.outputs, location)))

    def report_declared(self, query: str, locations: Sequence[str]) -> None:
        """Queue a report of where a function's declared tables are, if that has changed. It may have created one by name."""
        self.report_lineage(replace(self._records[query], declared_tables=tuple(locations), outputs=tuple(locations)))

    def is_of_another(self, query: str, location: str) -> bool:
        """Whether another function of the script is known to write this table or folder."""
        others = (each for each in list(self._records.values()) if each.name != query)
        return any(location in each.outputs for each in others if each.declared.sink.is_batch_function)

    def record_target(self, query: str, target: str) -> str:
        """Add to a function's `seen_targets`, and return once the metastore has that. The result is the entry's name.

        It outlasts an outage, because the batch would call the function again if it failed.
        """
        # A function may write from several threads.
        with self._recording:
            known = self._records.get(query)
            before = self._targets.setdefault(query, {} if known is None else dict(known.seen_targets))
            if target not in before and len(before) >= TABLES_MAX:
                target = FURTHER
            if before.get(target) != is_declarable(target):
                seen = {**before, target: is_declarable(target)}
                reach("function.before-target")
                self._store(self._statement(queries=[_target_fields(query, seen)]), query)
                reach("function.target-recorded")
                self._targets[query] = seen
        return target

    def _store(self, statement: Statement, query: str) -> None:
        """Raises if the metastore rejects the statement, or the driver ends first."""
        while True:
            try:
                execute(statement, self._settings)
                return
            except InvalidInput:
                raise
            except Exception as error:
                cause = without_secrets(text_of(error))[:300]
                log.warning("the batch waits until the metastore has the target of its write", query=query, error=cause)
                if self._closed.wait(_RETRY_S):
                    raise

    def report(self, query: str, seen: Mapping[str, Any]) -> None:
        """Queue a report to the metastore about one write of a `foreachBatch` function.

        `seen` has the fields of a `SeenWrite`.
        """
        write = (seen["kind"], seen["target"], seen["guarantee"], seen["reason"])
        writes = self._writes.setdefault(query, {})
        if seen["guarantee"] == AT_LEAST_ONCE and not seen.get("only_creates"):
            self._report_plain_append(query, seen["target"])
        if seen.get("is_repeat"):
            repeats = self._repeats.setdefault(query, {})
            key = write[:2] if write[:2] in repeats or len(repeats) < _REPORTS_MAX else (write[0], "other targets")
            repeats[key] = repeats.get(key, 0) + 1
            self._put(query, repeated_writes=[[*key, count] for key, count in repeats.items()])
        elif writes.get(write[:2]) != write and self._counts.get(query, 0) < _REPORTS_MAX:
            writes[write[:2]], self._counts[query] = write, self._counts.get(query, 0) + 1
            self._refs[query, write[:2]] = seen["ref"]
            refs = [self._refs[query, key] for key in writes]
            self._put(query, writes=list(map(list, writes.values())), write_refs=refs)

    def written(self, query: str) -> dict[str, SinkRef]:
        """The known targets of the query's function, by their names in its `writes`."""
        return {name: SinkRef.from_json(ref) for (of, (_, name)), ref in list(self._refs.items()) if of == query}

    def _report_plain_append(self, query: str, target: str) -> None:
        targets = self._plain_appends.setdefault(query, [])
        if target not in targets and len(targets) < _REPORTS_MAX:
            targets.append(target)
            self._put(query, plain_appends=list(targets))

    def report_calls(self, query: str, calls: Calls, timeout_s: float) -> None:
        """Queue a report of a function's calls, unless it is queued or stored, and wait up to `timeout_s` for it."""
        if self._calls.get(query) == calls:
            return
        self._calls[query] = calls
        fields = {"name": query, "calls": calls.to_json()}
        self._send_and_wait(fields, timeout_s, on_error=lambda: self._calls.pop(query, None))

    def _send_and_wait(self, fields: Mapping[str, object], timeout_s: float, on_error: Callable[[], object]) -> None:
        """`on_error` lets the next call of the function make the report again."""
        statement, ended = self._statement(queries=[fields]), threading.Event()

        def send() -> None:
            try:
                execute(statement, self._settings)
            except Exception:
                on_error()
                raise
            finally:
                ended.set()

        self._reports.put(send)
        ended.wait(timeout_s)

    def report_later(self, store: Callable[[], object]) -> None:
        """Queue another change of the metastore."""
        self._reports.put(store)

    def report_zone(self, zone: str) -> None:
        """Queue a report of the time zone in which a script that has none stored is running. Later drivers use it."""
        self._send(queries=[], time_zone=zone)

    def _put(self, query: str, **fields: object) -> None:
        self._send(queries=[{"name": query, **fields}])

    def _send(self, **fields: object) -> None:
        self._reports.put(partial(execute, self._statement(**fields), self._settings))

    def _statement(self, **fields: object) -> Statement:
        return add_query(self._pipeline, Job(self._script.to_json() | fields, ()))

    def close(self, timeout_s: float) -> None:
        """Wait until the queued reports have been written to the metastore."""
        self._reports.close(timeout_s)
        self._closed.set()


def _target_fields(query: str, seen: Mapping[str, bool]) -> dict[str, object]:
    return {"name": query, "seen_targets": list(map(list, seen.items()))}
