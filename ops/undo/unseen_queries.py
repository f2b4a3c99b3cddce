"""Decides about the queries that a deploy has not seen: the script has lost them, or starts them after its first wait.

Only a driver can tell which, by starting one. Until then the definition lacks such a query on the engine. It keeps the
record of one on Spark for good, and that query's rows must not be removed unless it will run again.
"""

from collections.abc import Collection

from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment.lineage import started_queries
from statestore.errors import InvalidInput


def require_started(registry: Registry, row: PipelineDefinition, only: Collection[str] = ()) -> None:
    """Raise `InvalidInput` if the script has yet to start a query again, which a rewind would leave with its wrong rows.

    With `only`, the other queries do not count.
    """
    revision, driver = row.revisions[-1], registry.driver(row.name)
    if revision.reverts_to is None and driver is not None and driver.revision is not None:
        # The code that ran last is the best evidence for code that has not run.
        revision = next((each for each in reversed(row.revisions) if each.number <= driver.revision), revision)
    unstarted = set(revision.unseen_queries) - set(started_queries(row))
    if missing := sorted(name for name in unstarted if name in only or not only):
        is_deployed = row.revision == registry.pipeline(row.name).revision
        revert = "" if is_deployed else f"run `rollforward revert {row.name} --to {revision.reverts_to}`, "
        raise InvalidInput(
            "a query that the script starts after waiting for another cannot be rewound until the new revision has started it",
            query=", ".join(missing),
            hint=f"{revert}let the pipeline run up to that query, and then rewind",
        )
