"""Turns what the sides of a preview have done into a verdict for each destination, each query and the whole.

"Same" needs rows from every query, and nothing left out that the new code may have changed.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from pipelines.compare.preview.case import TOP, Member, Output, QueryRun, Replayed, Shape, Start
from pipelines.compare.preview.outputs import input_name, topic_name
from pipelines.compare.preview.verdict import TableResult, Written, judge_output
from pipelines.compare.verdict import DIFFERENT, NOT_COMPARED, SAME
from pipelines.host.error_record import ErrorRecord

_NO_ROWS = "neither side wrote a row; choose earlier input with --since"


@dataclass
class Side:
    """All that one side has done so far, in all pipelines. The fields are as in `Replayed` and `Reached`."""

    runs: dict[str, QueryRun] = field(default_factory=dict)
    shapes: dict[str, Shape] = field(default_factory=dict)
    outputs: dict[str, Output] = field(default_factory=dict)
    versions: dict[str, Sequence[int]] = field(default_factory=dict)
    deletions: frozenset[str] = frozenset()
    skipped: tuple[str, ...] = ()
    notices: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)

    def add(self, replayed: Replayed, exported: Mapping[str, Output]) -> None:
        """Take in a pipeline, whose outputs have been `exported`."""
        self.runs |= replayed.runs
        self.versions |= replayed.versions
        self.deletions |= replayed.deletions
        self.skipped += replayed.skipped
        self.notices += replayed.notices
        self.files = replayed.files
        for key, output in exported.items():
            earlier = self.outputs.get(key, output)
            self.outputs[key] = replace(output, writers=output.writers | earlier.writers)

    def written(self, key: str) -> Written:
        """What it has written to a destination. Only a query's own sink has the rules of a plan."""
        output = self.outputs.get(key)
        runs = [self.runs.get(name) for name in (output.writers - {TOP} if output else ())]
        return Written(output, runs[0].columns if len(runs) == 1 and runs[0] and runs[0].sink == key else ())

    def has_stopped(self, query: str) -> bool:
        """Whether the query has failed, or one upstream of it."""
        run = self.runs.get(query, QueryRun())
        return run.is_skipped or run.failure is not None


@dataclass
class Trial:
    """What a preview has found. Queries have their full names.

    left_out: why each query was not run.
    is_changed: the new revision has other code or variables.
    pinned: the keys of the tables that start as they were at a restore point.
    doubts: what else keeps the verdict from being "same".
    again: a second run of the deployed revision.
    """

    pipeline: str
    members: Sequence[Member]
    called: frozenset[str]
    pinned: frozenset[str]
    is_changed: bool = True
    rejection: ErrorRecord | None = None
    left_out: dict[str, str] = field(default_factory=dict)
    starts: dict[str, Start] = field(default_factory=dict)
    doubts: list[str] = field(default_factory=list)
    before: Side = field(default_factory=Side)
    after: Side = field(default_factory=Side)
    again: Side | None = None


@dataclass(frozen=True)
class QueryResult:
    """The outcome for one query. `uncalled` names its function if only the rows that it would get were compared."""

    name: str
    verdict: str
    reason: str = ""
    failure: ErrorRecord | None = None
    uncalled: str = ""
    why_empty: str = ""
    batches: int = 0


@dataclass(frozen=True)
class Report:
    """The outcome of a preview."""

    tables: Sequence[TableResult]
    queries: Sequence[QueryResult]
    doubts: Sequence[str]
    rejection: ErrorRecord | None

    @property
    def verdict(self) -> str:
        """One of those of `compare`."""
        verdicts = {each.verdict for each in self.tables} | {each.verdict for each in self.queries}
        if DIFFERENT in verdicts:
            return DIFFERENT
        return SAME if verdicts == {SAME} and not (self.doubts or self.rejection) else NOT_COMPARED


def judge(trial: Trial, work: Path) -> Report:
    """Compare the sides. Temporary files go to `work`."""
    before, after = trial.before, trial.after
    tables = {key: _judged(key, trial, work) for key in before.outputs | after.outputs}
    for query in trial.called:
        _weigh_input(query, tables)
    doubts = {each.name: _doubt_of(each, trial, tables) for each in trial.members}
    for member in trial.members:
        inherited = (f"it reads what {name} writes, which is not compared" for name in member.upstream if doubts[name])
        doubts[member.name] = doubts[member.name] or next(inherited, "")
    results = [_earned(each, trial, doubts, tables) for each in tables.values() if _matters(each)]
    if not any(side.has_stopped(each.name) for side in (before, after) for each in trial.members):
        results += _deletions(trial)
    queries = [_query_result(each, trial, results) for each in trial.members]
    known = {each.name for each in trial.members}
    queries += [QueryResult(name, NOT_COMPARED, why) for name, why in trial.left_out.items() if name not in known]
    skipped = (f"the change of {each} cannot be redirected" for each in dict.fromkeys(before.skipped + after.skipped))
    return Report(results, queries, [*trial.doubts, *skipped, *_python_files(trial)], trial.rejection)


def _judged(key: str, trial: Trial, work: Path) -> TableResult:
    before, after, again = trial.before, trial.after, trial.again
    repeated = None if again is None else again.written(key)
    table = judge_output(before.written(key), after.written(key), work, repeated, is_changed=trial.is_changed)
    if again is not None and (key in before.outputs) != (key in after.outputs):
        unstable = ((before.outputs | again.outputs)[each] for each in before.outputs.keys() ^ again.outputs.keys())
        if any(each.writers & table.writers for each in unstable):
            return table.not_compared("the deployed revision writes to other places in each run")
    return table


def _weigh_input(query: str, tables: dict[str, TableResult]) -> None:
    """Keep the result for a called function's input only if it says more than those for its writes."""
    key = input_name(query)
    written = {each.verdict for each in tables.values() if query in each.writers and each.key != key}
    if key not in tables or not written:
        return
    given = tables.pop(key)
    if written == {SAME} and given.verdict != SAME:
        tables[key] = given.not_compared(
            "the foreachBatch function writes the same through Spark, but does not get the same rows"
        )


def _python_files(trial: Trial) -> Iterator[str]:
    before, after = trial.before.files, trial.after.files
    if trial.is_changed and (
        others := sorted(path for path in {*before, *after} if before.get(path) != after.get(path))
    ):
        yield f"the sides write other files through Python, such as {others[0]}"


def _matters(table: TableResult) -> bool:
    """A table that the script only declares does not."""
    return table.writers != {TOP} or table.verdict != SAME or _has_rows(table)


def _has_rows(table: TableResult) -> bool:
    return bool(table.rows.spark_rows or table.rows.here_rows)


def _doubt_of(member: Member, trial: Trial, tables: Mapping[str, TableResult]) -> str:
    """Why the rows of a query show neither that it is the same nor that it differs; empty if they do."""
    name, sides = member.name, (trial.before, trial.after)
    if outdated := _outdated(name, trial):
        return outdated
    if any(side.has_stopped(name) for side in sides):
        return f"{name} has not finished"
    if changing := [each for side in sides for each in side.runs.get(name, QueryRun()).changing_input]:
        return f"{name} reads input that may differ between the sides: {changing[0]}"
    shape = trial.before.shapes.get(name)
    for topic in shape.topics if shape else ():
        if (table := tables.get(topic_name(topic))) is not None and table.verdict != SAME:
            return f"{name} has read the topic {topic} as it is, not as this code would write it"
    return ""


def _outdated(query: str, trial: Trial) -> str:
    tables = (each.name for each in trial.before.outputs.values() if each.is_outdated and query in each.writers)
    way_on = "preview again once a later point has input after it"
    return next((f"the definition of {each} has changed since the restore point; {way_on}" for each in tables), "")


def _earned(
    table: TableResult, trial: Trial, doubts: Mapping[str, str], all_: Mapping[str, TableResult]
) -> TableResult:
    """The result, unless its writers give a reason to doubt it."""
    writers = sorted(table.writers - {TOP})
    if doubt := next(filter(None, (doubts[name] for name in writers)), ""):
        return TableResult(table.key, table.name, table.writers, NOT_COMPARED, doubt)
    if table.verdict != SAME:
        return table
    if not any(_has_rows(each) for each in all_.values() if each is table or not each.writers.isdisjoint(writers)):
        return table.not_compared(_NO_ROWS)
    output = trial.before.outputs.get(table.key)
    if writers and output is not None and output.earlier is not None and table.key not in trial.pinned:
        return table.not_compared("no restore point has its version, so it already held the results of this input")
    return table


def _deletions(trial: Trial) -> Iterator[TableResult]:
    before, after = trial.before.deletions, trial.after.deletions
    for location in sorted(before ^ after):
        who = "the deployed revision" if location in before else "this code"
        result = TableResult(location, location.rpartition("/")[2], frozenset(), DIFFERENT, f"only {who} deletes it")
        is_stable = trial.again is None or (location in before) == (location in trial.again.deletions)
        yield result if is_stable else result.not_compared("the deployed revision deletes it only in some runs")


def _query_result(member: Member, trial: Trial, tables: Sequence[TableResult]) -> QueryResult:
    name = member.name
    before, after = (side.runs.get(name, QueryRun()) for side in (trial.before, trial.after))
    if before.failure is not None:
        reason = "both sides fail" if after.failure else "the deployed revision fails on this input"
        return QueryResult(name, NOT_COMPARED, reason, after.failure or before.failure)
    if after.failure is not None and (outdated := _outdated(name, trial)):
        return QueryResult(name, NOT_COMPARED, outdated, after.failure)
    if after.failure is not None:
        return QueryResult(name, DIFFERENT, "it fails after this deploy", after.failure)
    if name in trial.left_out or before.is_skipped or after.is_skipped:
        return QueryResult(name, NOT_COMPARED, trial.left_out.get(name, "a query upstream of it has failed"))

    old, new = trial.before.shapes[name], trial.after.shapes.get(name)
    uncalled = "" if name in trial.called else (new or old).function or old.function
    # A call of a `foreach` function would show nothing, since that cannot write through Spark.
    to_call = "" if old.is_per_row else uncalled
    result = QueryResult(name, SAME, "", None, to_call, trial.starts[name].why_empty, before.batches)
    verdicts = {each.verdict for each in tables if name in each.writers}
    if new is None:
        return replace(result, verdict=DIFFERENT, reason="this code no longer starts it")
    if not verdicts:
        is_blind = old.is_per_row and not uncalled
        reason = "the rows of a `foreach` function are compared only without --call" if is_blind else _NO_ROWS
        return replace(result, verdict=NOT_COMPARED, reason=reason)
    if verdicts != {SAME}:
        return replace(result, verdict=DIFFERENT if DIFFERENT in verdicts else NOT_COMPARED)
    if old.watermarks != new.watermarks:
        change = " to ".join(", ".join(each.watermarks) or "none" for each in (old, new))
        reason = f"its watermark changes from {change}, and no row of this input shows the effect"
        return replace(result, verdict=NOT_COMPARED, reason=reason)
    if uncalled and trial.is_changed and member.pipeline == trial.pipeline:
        return replace(
            result,
            verdict=NOT_COMPARED,
            reason="its foreachBatch or foreach function gets the same rows, but may have changed",
        )
    return result
