"""Reads `pipelines.toml`, which has one table per pipeline."""

import tomllib
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationError

from pipelines.config.names import require_name
from pipelines.config.settings import check_owner
from pipelines.config.textfiles import read_text
from pipelines.metastore.schedules import BackfillSchedule, parse_schedule
from pipelines.scripts.deployment.file_names import is_uri
from pipelines.scripts.deployment.submit_line import parse_line
from statestore.errors import InvalidInput

MANIFEST = "pipelines.toml"
_FOR_SCRIPTS = {
    "spark_submit",
    "arguments",
    "py_files",
    "files",
    "env",
    "start_from",
    "deterministic",
    "on_error",
    "time_column",
    "idempotent",
    "backfill_into",
    "writes",
    "reads",
    "schedule",
}


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, hide_input_in_errors=True)


class Schedule(_Table):
    """When Dagster starts a script that finishes."""

    cron: str
    timezone: str = "UTC"


class Backfill(Schedule):
    """A backfill schedule."""

    lookback: str
    queries: list[str] = []
    current_tables: bool = False
    allow_differences: list[str] = []


class Entry(_Table):
    """One pipeline's entry in `pipelines.toml`.

    Paths are relative to the folder. Fields named like options of `rollforward deploy` mean the same.
    """

    file: str = ""
    module: str = ""
    console_script: str = ""
    spark_submit: str | list[str] = []
    owners: list[Annotated[str, AfterValidator(check_owner)]] = []
    start: bool = True
    schedule: Schedule | None = None
    backfill: Backfill | None = None
    arguments: list[str] = []
    py_files: list[str] = []
    files: list[str] = []
    env: dict[str, str] = {}
    require: Literal["", "exactly-once"] = ""
    start_from: Literal["", "state", "earliest", "checkpoint", "latest"] = ""
    allow_differences: list[str] = []
    deterministic: bool = False
    on_error: Literal["", "bad-record", "dead-letter", "stop"] = ""
    time_column: str | list[str] = []
    idempotent: list[str] = []
    backfill_into: dict[str, str] = {}
    writes: dict[str, list[str]] = {}
    reads: dict[str, list[str]] = {}

    @property
    def is_script(self) -> bool:
        """Whether the pipeline is a PySpark script, as opposed to SQL."""
        return not self.file or is_uri(self.file) or self.file.lower().endswith(".py")

    def backfill_schedule(self) -> BackfillSchedule | None:
        """Parse this pipeline's backfill schedule; None if it has none. Raises `InvalidInput` for an invalid one."""
        if (given := self.backfill) is None:
            return None
        fields = given.cron, given.lookback, given.timezone, given.queries
        return parse_schedule(*fields, current_tables=given.current_tables, allow_differences=given.allow_differences)

    def start_schedule(self) -> dict[str, str] | None:
        """The validated start schedule in the metastore's format, or None. Raises `InvalidInput`."""
        if self.schedule is None:
            return None
        checked = parse_schedule(self.schedule.cron, "1h", self.schedule.timezone)
        return {"cron": checked.cron, "timezone": checked.timezone}


def read_tables(folder: Path) -> dict[str, Any]:
    """The folder's `pipelines.toml`, without a check of its entries. Raises `InvalidInput`."""
    path = folder / MANIFEST
    if not path.is_file():
        raise InvalidInput(f"the folder has no {MANIFEST}", folder=folder, hint="`rollforward init` creates one")
    text = read_text(path)
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        # Python's limits on digits and on nesting are no errors of TOML.
        raise InvalidInput("the file is not valid TOML", file=path, error=error) from None


def read_manifest(folder: Path) -> dict[str, Entry]:
    """Read the folder's `pipelines.toml` into entries by pipeline name, in file order.

    Raises `InvalidInput` for the first mistake in any entry.
    """
    path, entries = folder / MANIFEST, {}
    for name, table in read_tables(folder).items():
        try:
            entries[require_name(name, "pipeline")] = _entry(folder, table)
        except InvalidInput as error:
            raise InvalidInput(
                error.message, **{**error.fields, "pipeline": name}, hint=error.hint or f"correct {path}"
            ) from None
    return entries


def _entry(folder: Path, table: object) -> Entry:
    try:
        entry = Entry.model_validate(table)
    except ValidationError as error:
        problems = (f"{'.'.join(map(str, each['loc'])) or 'table'}: {each['msg']}" for each in error.errors())
        raise InvalidInput(f"invalid entry in {MANIFEST}: {'; '.join(problems)}") from None
    if sum(map(bool, (entry.file, entry.module, entry.console_script))) != 1:
        raise InvalidInput(f"invalid entry in {MANIFEST}: it needs one of file, module and console_script")
    parse_line(entry.spark_submit, folder).require_valid()
    if not entry.is_script and (misplaced := entry.model_fields_set & _FOR_SCRIPTS):
        raise InvalidInput(f"a SQL pipeline takes no {', '.join(sorted(misplaced))}")
    script = () if is_uri(entry.file) else (entry.file,)
    for name in (*script, *entry.py_files, *entry.files):
        if not (folder / name).exists():
            raise InvalidInput("file does not exist", file=folder / name)
    entry.backfill_schedule()
    entry.start_schedule()
    return entry
