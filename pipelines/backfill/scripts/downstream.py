"""Keeps the backfill of a script's query from breaking the queries that stream from what it writes."""

from collections.abc import Sequence

from pipelines.backfill.live import Counts, Request, SentCounts
from pipelines.backfill.readers import SinkReaders, readers_of, rewrites, would_rewrite
from pipelines.backfill.scripts.analysis import Analysis, ScriptQuery
from pipelines.backfill.scripts.surroundings import Surroundings
from pipelines.plan.backfills import FUNCTION
from pipelines.plan.destinations import TOPIC, parse_destination
from pipelines.plan.refs import SinkRef, TableRef
from pipelines.plan.rejected_ranges import Period
from pipelines.scripts.compiler.lineage import location_of, target_location
from pipelines.scripts.deployment.aliases import aliases_among, deployed_tables
from pipelines.tables.formats import format_named


class Downstream:
    """The readers of one backfill's sink. They are looked up at each call, because one may be deployed meanwhile."""

    def __init__(self, query: ScriptQuery, found: Analysis, around: Surroundings, request: Request) -> None:
        self._query, self._around, self._request = query.name, around, request
        self._session = query.frame.sparkSession
        self.sinks = _written(query, found, request.options.destination, around.known_writes)

    def _readers(self) -> SinkReaders:
        rows, masked = self._around.pipelines() if self.sinks else (), self._around.masked
        tables = (each._replace(location=masked(each.location)) for each in self.sinks)
        deployed = deployed_tables(rows)
        aliased = ((table, aliases_among(self._session, deployed, table.location)) for table in tables)
        readers = (reader for table, aliases in aliased for reader in readers_of(rows, table, aliases))
        return SinkReaders(list(dict.fromkeys(readers)), self._request.options.allow_differences)

    @property
    def needs_appends(self) -> bool:
        """Whether the backfill may only add rows."""
        return bool(self._readers().protected)

    def check_comparison(self, removed: int, hours: Sequence[Period]) -> None:
        """After all slices were compared: raise `InvalidInput` if this many rows, of these hours, must not be removed."""
        if removed:
            self._readers().require_none_protected(would_rewrite(removed), hours)

    def check_removal(self, hours: Sequence[Period]) -> None:
        """Before a slice's commit that removes rows: raise `InvalidInput` if it must not."""
        self._readers().require_none_protected(
            "the backfill has stopped partway, because it would now have to remove or rewrite rows", hours
        )

    def check_function(self) -> None:
        """Before the first call of the query's function: raise `InvalidInput` unless it may rewrite rows."""
        self._readers().require_none_protected(
            "the query's foreachBatch function may rewrite the rows that it gets again"
        )

    def warnings(self, counts: Counts) -> tuple[str, ...]:
        """What a backfill with these counts means for each reader."""
        if isinstance(counts, SentCounts) and counts.sent:
            return self._readers().warnings(
                f"In a backfill, the foreachBatch function of {self._query} may rewrite rows."
            )
        if not counts.removed:
            return ()
        return self._readers().warnings(rewrites(self._query, dry_run=self._request.dry_run))


def _written(query: ScriptQuery, found: Analysis, destination: str, known_writes: Sequence[SinkRef]) -> list[TableRef]:
    """The tables and folders that the backfill writes."""
    session, append = query.frame.sparkSession, found.append
    if destination:
        kind, path = parse_destination(destination)
        return (
            [] if kind == TOPIC else [TableRef(location_of(session, kind, path, None), format_named(kind).has_versions)]
        )
    if found.plan.method == FUNCTION:
        # The stored record has the locations that the function was seen to write, but only since the last replacement.
        records = (record for record in query.script.queries if record.name == query.name)
        own = (each for record in records for each in (*record.outputs, *record.declared_tables))
        earlier = (target_location(session, each) for each in known_writes)
        return [TableRef(each, has_versions=True) for each in dict.fromkeys((*own, *earlier))]
    if append is None:
        return []
    location = location_of(session, append.format, append.option("path"), append.table)
    return [TableRef(location, format_named(append.format).has_versions)] if location else []
