"""The request that deploys a kept revision of a script again. It needs none of the project's files."""

from collections.abc import Collection, Sequence
from pathlib import Path

from pipelines.config.settings import Settings
from pipelines.metastore.missing_history import accepted_queries
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.metastore.revisions import Revision
from pipelines.scripts.deployment import shared_variables, stored_code
from pipelines.scripts.deployment.bundle import Bundle
from pipelines.scripts.deployment.definition import Request, Script
from pipelines.scripts.deployment.lineage import started_queries
from statestore.errors import InvalidInput


def stored_request(
    settings: Settings,
    registry: Registry,
    row: PipelineDefinition,
    revision: Revision,
    allow_differences: tuple[str, ...] = (),
) -> Request:
    """A replacement with the revision's code, launch line and declarations, and the deployed script's variables.

    Raises `InvalidConfig` if this machine lacks one of those variables, or the key of the code. Raises `InvalidInput`
    if one of its data files has changed on this machine, unless `allow_differences` accepts that.
    """
    assert row.script is not None
    bundle = stored_code.load(settings, registry, row.name, revision.code)
    changed = changed_files(bundle)
    _require_accepted(row, changed, allow_differences)
    return Request(
        row.name,
        Path(bundle.script),
        # As if named with --env, so that they outrank those of the shell in which someone reverts.
        variables=shared_variables.deployed_variables(settings, row.name, Script.from_json(row.script)),
        replaces=True,
        options=bundle.options,
        notices=tuple(f"{path} has changed since revision {revision.number} and is not reverted" for path in changed),
        allow_differences=allow_differences,
        time_columns=tuple(revision.declared.get("time_columns", ())),
        idempotent=tuple(revision.declared.get("idempotent", ())),
        destinations=revision.declared.get("destinations", {}),
        written_tables={query: tuple(each) for query, each in revision.declared.get("written_tables", {}).items()},
        read_tables={query: tuple(each) for query, each in revision.declared.get("read_tables", {}).items()},
        on_error=revision.declared.get("on_error", ""),
        stored=bundle,
        reverts_to=revision.number,
    )


def require_same_files(row: PipelineDefinition, request: Request) -> None:
    """Repeat the check of the data files of a `stored_request`."""
    assert request.stored is not None
    _require_accepted(row, changed_files(request.stored), request.allow_differences)


def changed_files(bundle: Bundle) -> list[str]:
    """The data files that have other content on this machine. A script reads a stored copy only where its file is missing."""
    files = bundle.data_files.items()
    return [str(path) for name, path in files if path.is_file() and path.read_bytes() != bundle.contents[name]]


def _require_accepted(row: PipelineDefinition, changed: Sequence[str], accepted: Collection[str]) -> None:
    """Which queries depend on a file cannot be seen, so all have to be named."""
    allowed = accepted_queries(row.name, accepted, row.script)
    if changed and (missing := [query for query in started_queries(row) if query not in allowed]):
        flags = " ".join(f"--allow-differences {query}" for query in missing)
        raise InvalidInput(
            "the earlier code would read data files that have changed since it was deployed",
            files=", ".join(changed),
            hint=f"restore them, or move them away so that it reads the stored copies; or accept today's with {flags}",
        )
