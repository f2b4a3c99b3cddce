"""A script as `rollforward deploy` is given it, and as the metastore shows it. A `Script` never holds a secret."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from pipelines.metastore.pipeline_body import DEFAULT_ON_ERROR
from pipelines.plan.refs import QueryRefs, SinkRef
from pipelines.plan.replay import ReplayVerdict
from pipelines.plan.stage import Stage
from pipelines.scripts.deployment import old_records
from statestore.errors import InvalidInput

if TYPE_CHECKING:
    from pipelines.scripts.deployment.bundle import Bundle
    from pipelines.scripts.spark_state.spool import SpooledQuery

ROLLFORWARD, SPARK = "rollforward", "spark"
EXACTLY_ONCE = "exactly-once"
# Where a stateful query starts if Spark has left a checkpoint for it.
STATE, CHECKPOINT, EARLIEST, LATEST = "state", "checkpoint", "earliest", "latest"
# The fields of a `Script` that a deploy of the same code may change.
BACKFILL_FIELDS = ("time_columns", "idempotent", "destinations")
_FRESH_FIELDS = ("fresh_at_ms", "old_checkpoints")
# The fields of a `Script` that name the tables of its functions. Only a replacement changes them.
TABLE_FIELDS = ("written_tables", "read_tables")
TablesByQuery = Mapping[str, tuple[str, ...]]
# Sinks that write nothing outside the driver.
HARMLESS_SINKS = ("console", "memory", "noop")


class ScriptFailed(InvalidInput):
    """The script or one of its queries raised an error."""


@dataclass(frozen=True)
class Packages:
    """The Maven packages that a script asks for."""

    coordinates: tuple[str, ...] = ()
    repositories: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()


class SourceKind(StrEnum):
    """What a streaming source reads.

    The first three are options of a source in the service's Kafka. A table is a folder, or a Delta or Iceberg table. It
    is limited if a batch may leave some of it unread without saying so.
    """

    SUBSCRIBE = "subscribe"
    ASSIGN = "assign"
    PATTERN = "subscribepattern"
    TABLE = "table"
    LIMITED_TABLE = "limited table"
    OTHER = "other"


@dataclass(frozen=True)
class QueryRecord:
    """One streaming query of a script.

    engine: `ROLLFORWARD` or `SPARK`; `reason` says why it runs on Spark.
    state: where its state and position are kept, in words.
    topics: the topics of the service's cluster that it reads; `topic` is the one that it writes, if any.
    checkpoint: a hash of its checkpoint location, by which an unnamed query is recognised.
    columns: name and type of each output column.
    stages: the names of its stages, in order. None for a query on Spark.
    is_bounded: its trigger is `once` or `availableNow`.
    writes: kind, target, guarantee and reason of each write that its `foreachBatch` function was seen to make.
    repeated_writes: kind, target and count of the writes that a retried batch repeated, and so may have duplicated.
    plain_appends: the targets of the at-least-once `writes`, except of those that only create their target.
    calls: the fields of its function's `Calls` in this revision. None until a driver of 0.8.0 or later has found any.
    latest_offsets: the topics that it reads from `latest`, each with its end offsets when the query was registered.
        None if an earlier release registered it.
    backfill: the fields of its `BackfillPlan`. Empty if an earlier release registered it.
    steps: which of its steps run in Arrow, in words, as found when it was registered. Empty if by an earlier release.
    sources: each source's `SourceKind`, with the option's value or the table's location.
    outputs: the locations of the folders and tables that it writes. Its driver keeps these two fields up to date.
    change_options: for each source in `tables`, its location and the option of `CHANGE_OPTIONS` that applies to it, or "".
        Empty before 0.8.0, until a driver has started the query.
    locations: `sink` and `state` with absolute paths, as a deploy saw them. Empty if none has recorded them.
    in_use: the same as a driver found them. Empty until one finds others.
    differences: how it differs from Spark on the engine (`differences.py`). None for a query on Spark, and for one of
        an earlier release until a driver has checked it.
    fresh_at_ms: when `--start-fresh` last discarded its offsets and state; 0 if it never has.
    old_checkpoints: the hashes of the locations that may hold a checkpoint from before then.
    query_name: the script's name for it. Empty if it has none, for a later checkpoint location, and before 0.7.0.
    rewind_obstacle: why a query on Spark has no restore points. Empty if it has them.
    starts_afresh: its deploy has seen the script delete its Spark checkpoint, or make it with `tempfile`.
    replay: the JSON of its `verdict`. Empty before 0.8.0, until a driver has started the query.
    declared_tables: the locations of the tables that `--writes` names for its function. They are among its `outputs`.
    lookups: a `TableRef` for each table that `--reads` names. They are among the joins of its `verdict`.
    seen_targets: all else that its function was seen to write in this revision, each with whether it could be declared.
    named_checkpoint: the URL of the checkpoint location that the script names, on either engine. Empty before 0.9.0.

    These have the facts that other fields give in words. Releases before 0.8.0 lack them, so read the properties.
    refs, location_refs, in_use_refs: the JSON of the `QueryRefs` for `sink` and `state`, `locations` and `in_use`.
    write_refs: the JSON of a `SinkRef` for each of the `writes`.
    no_state, arrow_batches: for a query on Spark, what `reason` and `steps` say.
    """

    name: str
    engine: str
    reason: str
    state: str
    sink: str
    guarantee: str
    guarantee_reason: str
    topics: tuple[str, ...] = ()
    topic: str = ""
    output_mode: str = "append"
    checkpoint: str = ""
    columns: tuple[tuple[str, str], ...] = ()
    stages: tuple[str, ...] = ()
    is_bounded: bool = False
    writes: tuple[tuple[str, str, str, str], ...] = ()
    repeated_writes: tuple[tuple[str, str, int], ...] = ()
    latest_offsets: tuple[tuple[str, tuple[int, ...]], ...] | None = None
    backfill: Mapping[str, Any] = field(default_factory=dict, hash=False)
    steps: str = ""
    sources: tuple[tuple[str, str], ...] = ()
    outputs: tuple[str, ...] = ()
    locations: tuple[str, ...] = ()
    in_use: tuple[str, ...] = ()
    plain_appends: tuple[str, ...] = ()
    differences: tuple[str, ...] | None = None
    fresh_at_ms: int = 0
    old_checkpoints: tuple[str, ...] = ()
    query_name: str = ""
    rewind_obstacle: str = ""
    starts_afresh: bool = False
    change_options: tuple[tuple[str, str], ...] = ()
    replay: Mapping[str, Any] = field(default_factory=dict, hash=False)
    calls: Mapping[str, Any] | None = field(default=None, hash=False)
    refs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    location_refs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    in_use_refs: Mapping[str, Any] = field(default_factory=dict, hash=False)
    write_refs: tuple[Mapping[str, str], ...] = field(default=(), hash=False)
    no_state: bool | None = None
    arrow_batches: bool | None = None
    declared_tables: tuple[str, ...] = ()
    lookups: tuple[tuple[str, bool], ...] = ()
    seen_targets: tuple[tuple[str, bool], ...] = ()
    named_checkpoint: str = ""

    @property
    def verdict(self) -> ReplayVerdict | None:
        """What its plan allowed when it was last deployed or started; None if that is not recorded."""
        return ReplayVerdict.from_json(self.replay) if self.replay else None

    @property
    def declared(self) -> QueryRefs:
        """The sink and the checkpoint as the script gives them. Their paths may be relative."""
        return _refs(self.refs, (self.sink, self.state))

    @property
    def deployed(self) -> QueryRefs:
        """The same with absolute paths, if a deploy has seen them."""
        return _refs(self.location_refs, self.locations) if self.locations else self.declared

    @property
    def used(self) -> QueryRefs:
        """The sink and the checkpoint that the query really uses."""
        return _refs(self.in_use_refs, self.in_use) if self.in_use else self.deployed

    @property
    def written(self) -> list[SinkRef]:
        """The targets of its `writes`."""
        return old_records.written_refs({"writes": self.writes, "write_refs": self.write_refs})

    @property
    def is_left_for_lack_of_state(self) -> bool:
        """Whether it runs on Spark only because it has no state."""
        return old_records.says_no_state(self.reason) if self.no_state is None else self.no_state

    @property
    def current(self) -> tuple[str, ...]:
        """The sink and the state that the query really uses, in words."""
        return self.in_use or self.locations or (self.sink, self.state)

    @property
    def moved(self) -> str:
        """How the sink or checkpoint in use differs from the deploy's; empty if neither does."""
        pairs = list(zip(self.locations, self.in_use, strict=False))
        # The default is below the home of whichever machine looks.
        pairs = pairs[:1] if self.deployed.has_default_checkpoint and self.used.has_default_checkpoint else pairs
        return "; ".join(
            f"{self.name} uses {now}, but its deploy saw {before}" for before, now in pairs if before != now
        )

    @property
    def tables(self) -> tuple[str, ...]:
        """The locations of the folders and tables from which it streams."""
        return tuple(value for kind, value in self.sources if kind in (SourceKind.TABLE, SourceKind.LIMITED_TABLE))

    @property
    def written_tables(self) -> tuple[str, ...]:
        """Its `outputs`, and the other tables that its function was seen to write."""
        return tuple(dict.fromkeys([*self.outputs, *(target for target, is_table in self.seen_targets if is_table)]))

    @property
    def has_arrow_batches(self) -> bool:
        """Whether Structured Streaming runs the query, with Arrow within some of its batches."""
        has_them = old_records.says_arrow(self.steps) if self.arrow_batches is None else self.arrow_batches
        return self.engine == SPARK and has_them

    @property
    def runs_on(self) -> str:
        """The engine's name for display, with the reason if the query runs on Spark."""
        how = "with Arrow in the batches that gain from it" if self.has_arrow_batches else "as written"
        return "Rollforward" if self.engine == ROLLFORWARD else f"Spark, {how}, because {self.reason}"

    @property
    def guarantees(self) -> str:
        """The query's delivery guarantee, such as exactly once, followed by its reason, for display."""
        return ": ".join(filter(None, (self.guarantee, self.guarantee_reason)))


class QueryStart(NamedTuple):
    """Where a clone continues a query that Spark runs: after the original's `batch`, at each topic's `ends`."""

    query: str
    batch: int
    ends: tuple[tuple[str, tuple[int, ...]], ...]


@dataclass(frozen=True)
class Cloning:
    """How the clone of a script differs from its original.

    redirects: pairs of an old and a new topic, path or table. A clone of a clone adds its own to those of its original.
    allows_custom_writes: it may run sinks that name no such destination.
    """

    redirects: tuple[tuple[tuple[str, str], ...], ...]
    allows_custom_writes: bool = False
    starts: tuple[QueryStart, ...] = ()

    def covers(self, given: str) -> bool:
        """Whether the clone has a destination for this one of the script."""
        return any(_is_within(self._moved(given), new) for _, new in self.redirects[-1])

    def destination(self, given: str) -> str:
        """The clone's topic, path or table for this one of the script. Raises `InvalidInput` if it has none."""
        if not self.covers(given):
            raise InvalidInput(
                "the clone has no destination of its own for a write",
                destination=given,
                hint=f"drop the clone, and clone again with --destination {given}=NEW",
            )
        return self._moved(given)

    def require_custom(self, kind: str) -> None:
        """Raise `InvalidInput` unless the clone may write to a sink of this format that names no destination."""
        if not self.allows_custom_writes and kind.lower() not in HARMLESS_SINKS:
            raise InvalidInput(
                "the clone cannot redirect a write that names no topic, path or table",
                format=kind,
                hint="if it does not reach the original's data, drop the clone and clone again with --allow-custom-writes",
            )

    def _moved(self, given: str) -> str:
        for redirects in self.redirects:
            # The longest match, which is the last in sorted order.
            matches = [new + given[len(old) :] for old, new in sorted(redirects) if _is_within(given, old)]
            given = matches[-1] if matches else given
        return given


def _is_within(destination: str, outer: str) -> bool:
    return f"{destination}/".startswith(f"{outer}/") and ".." not in destination[len(outer) :].split("/")


@dataclass(frozen=True)
class Script:
    """A deployed script.

    code: the fingerprint of its `files` and arguments.
    variables: names of the environment variables that it was deployed with.
    time_columns: the values of `--time-column`.
    tasks, require, start_from, deterministic: as at `rollforward deploy`. They also apply to queries that start later.
    cloning: set if the pipeline is a clone.
    time_zone: the local zone of its processes, as a value of TZ. Empty if an earlier release deployed it, until a driver
        records its own.
    first_checkpoints: for each query that the script has started with several checkpoint locations, the hash of the first.
    spark_version: the version of Spark with which it was deployed. Empty if an earlier release deployed it.
    exports: the query, the location and the query id of each checkpoint that was exported to Spark.
    idempotent: the queries whose function may get the same rows again, each as QUERY or QUERY=KEY[,KEY].
    destinations: where backfills write, by query.
    removed_topics: by query, each topic that it no longer reads, with the topic's id and the time of its removal in ms.
        If the topic had a later timestamp by then, it is that instead.
    added_topics: by query, each topic that a replacement has added, with that revision and its time in ms.
    written_tables, read_tables: by query, the paths and names that `--writes` and `--reads` give.
    on_error: the value of `--on-error`, or `DEFAULT_ON_ERROR`. Empty if a release before 0.9.0 deployed the revision.
    """

    file: str
    code: str
    files: tuple[str, ...] = ()
    variables: tuple[str, ...] = ()
    packages: Packages = field(default_factory=Packages)
    tasks: int = 4
    require: str = ""
    start_from: str = ""
    deterministic: bool = False
    queries: tuple[QueryRecord, ...] = ()
    cloning: Cloning | None = None
    time_columns: tuple[str, ...] = ()
    time_zone: str = ""
    first_checkpoints: Mapping[str, str] = field(default_factory=dict, hash=False)
    spark_version: str = ""
    exports: tuple[tuple[str, str, str], ...] = ()
    idempotent: tuple[str, ...] = ()
    destinations: Mapping[str, str] = field(default_factory=dict, hash=False)
    removed_topics: Mapping[str, tuple[tuple[str, str, int], ...]] = field(default_factory=dict, hash=False)
    added_topics: Mapping[str, tuple[tuple[str, int, int], ...]] = field(default_factory=dict, hash=False)
    written_tables: TablesByQuery = field(default_factory=dict, hash=False)
    read_tables: TablesByQuery = field(default_factory=dict, hash=False)
    on_error: str = ""

    def to_json(self) -> dict[str, Any]:
        """The script as JSON, as the metastore returns it: with lists for tuples."""
        plain: dict[str, Any] = json.loads(json.dumps(asdict(self)))
        learned = ("time_zone", "first_checkpoints", "spark_version", "exports", "removed_topics", "added_topics")
        for optional in ("cloning", "on_error", *BACKFILL_FIELDS, *TABLE_FIELDS, *learned):
            if not plain[optional]:
                del plain[optional]
        for query in plain["queries"]:
            for optional in (
                "sources",
                "outputs",
                "change_options",
                "locations",
                "in_use",
                "plain_appends",
                *_FRESH_FIELDS,
                "rewind_obstacle",
                "starts_afresh",
                "replay",
                "query_name",
                "refs",
                "location_refs",
                "in_use_refs",
                "write_refs",
                "declared_tables",
                "lookups",
                "seen_targets",
                "named_checkpoint",
            ):
                if not query[optional]:
                    del query[optional]
            for unknown in ("calls", "differences", "no_state", "arrow_batches"):
                if query[unknown] is None:
                    del query[unknown]
        return plain

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Script:
        """Rebuild a deployed script's definition from its JSON form in the metastore."""
        parts: dict[str, Any] = {
            "packages": Packages(**_tupled(fields["packages"])),
            "queries": tuple(QueryRecord(**_tupled(query)) for query in fields["queries"]),
        }
        if cloning := _tupled(fields.get("cloning")):
            parts["cloning"] = Cloning(**{**cloning, "starts": tuple(QueryStart(*each) for each in cloning["starts"])})
        return cls(**{**_tupled(fields), **parts})


@dataclass(frozen=True)
class Request:
    """What `rollforward deploy` was given. Paths are absolute. `variables` are those named with `--env`.

    A revert deploys the `stored` code of the revision `reverts_to`, and reads no files. `keeps_revert` rejects the code
    that a revert has taken back. `is_rewound` says that the revert is part of a rewind, which also moves the checkpoints.

    `directory` is the script's working directory; None for this process's. `entry` and `options` are as in a `Bundle`,
    and `notices` are those about the launch line. `idempotent`, `destinations` and the tables are as in a `Script`; None
    keeps the deployed ones. `remote` has the URL of each path that is still to be downloaded, and `contents` the files
    that are not on disk at their paths: those that were downloaded, or renamed with `FILE#NAME`.

    `start_fresh` names the queries whose offsets and state a replacement discards. `allow_differences` names those that may gain
    an aggregate without its history. `on_error` is as in a `Script`. After a dry run, not even the empty tables stay that the
    script has created.
    """

    pipeline: str
    script: Path
    arguments: tuple[str, ...] = field(default=(), repr=False)
    py_files: tuple[Path, ...] = ()
    files: tuple[Path, ...] = ()
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    require: str = ""
    start_from: str = ""
    deterministic: bool = False
    replaces: bool = False
    directory: Path | None = None
    time_columns: tuple[str, ...] = ()
    keeps_undelivered: bool = False
    entry: str = ""
    options: Mapping[str, str] = field(default_factory=dict, repr=False)
    notices: tuple[str, ...] = ()
    idempotent: tuple[str, ...] | None = None
    destinations: Mapping[str, str] | None = None
    start_fresh: tuple[str, ...] = ()
    stored: Bundle | None = None
    reverts_to: int | None = None
    keeps_revert: bool = False
    is_rewound: bool = False
    remote: Mapping[Path, str] = field(default_factory=dict, repr=False)
    contents: Mapping[Path, bytes] = field(default_factory=dict, repr=False)
    written_tables: TablesByQuery | None = None
    read_tables: TablesByQuery | None = None
    on_error: str = DEFAULT_ON_ERROR
    allow_differences: tuple[str, ...] = ()
    is_dry_run: bool = False


@dataclass(frozen=True)
class Inspection:
    """What a deploy learned from running a script, and stores: its queries, their stages, its files and its variables.

    `evaluation`, which is not stored, says by query which steps run in Arrow and which in Spark. `imports` are the
    queries whose state was read from a Spark checkpoint. `export_obstacles` says for each query on the engine why it
    could not be exported to Spark, or is empty for one that could. `unsafe_functions` says, by query, what the
    source of a function does although it is declared idempotent. `remains` has what the script has written, and what
    could not be taken back. `kept` has the empty tables, databases and the like that a deploy leaves on purpose.
    """

    script: Script
    stages: tuple[Stage, ...]
    archive: bytes = field(repr=False)
    variables: Mapping[str, str] = field(repr=False)
    notices: tuple[str, ...]
    evaluation: Mapping[str, str] = field(default_factory=dict)
    imports: tuple[SpooledQuery, ...] = ()
    export_obstacles: Mapping[str, str] = field(default_factory=dict)
    unsafe_functions: Mapping[str, str] = field(default_factory=dict)
    remains: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()


def _refs(stored: Mapping[str, Any], texts: tuple[str, ...]) -> QueryRefs:
    return QueryRefs.from_json(stored) if stored else old_records.parse_refs(*texts)


def _tupled(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _tupled(each) for name, each in value.items()}
    return tuple(map(_tupled, value)) if isinstance(value, list) else value
