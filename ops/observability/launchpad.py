"""Links that open a Dagster job's launchpad. This does not load Dagster."""

import json
from collections.abc import Mapping
from urllib.parse import quote

REWIND_JOB, REWIND_OP = "rewind_pipeline", "rewind"
REVERT_JOB, REVERT_OP = "revert_pipeline", "revert"


def launchpad_link(job: str, op: str, config: Mapping[str, object]) -> str:
    """The path of a job's launchpad with the op's configuration filled in. Dagster finds the code location itself."""
    fields = "".join(f"      {name}: {json.dumps(value)}\n" for name, value in config.items())
    document = f"ops:\n  {op}:\n    config:\n{fields}"
    return f"/guess/{job}/playground/setup?config={quote(document, safe='')}"


def undo_link(pipeline: str, revision: int, *, stops: bool = False) -> str:
    """The preview of undoing a revision with its results, also downstream."""
    config = {"pipeline": pipeline, "before_revision": revision, "revert": True, "downstream": True}
    return launchpad_link(REWIND_JOB, REWIND_OP, {**config, "stop": True} if stops else config)


def revert_link(pipeline: str, revision: int) -> str:
    """The preview of going back to a revision's code."""
    return launchpad_link(REVERT_JOB, REVERT_OP, {"pipeline": pipeline, "to": revision})
