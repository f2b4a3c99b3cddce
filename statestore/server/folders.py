"""A standalone store server's directory: which stores it holds, and whether the server is drained.

The directories are also the record of where tasks were placed. A task does not have to be open to be inspected, verified
or deleted.
"""

from __future__ import annotations

import shutil
import time
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from statestore.config import RocksConfig, ServerConfig, TaskSpec
from statestore.errors import InvalidInput
from statestore.failpoints import reach
from statestore.integrity.store_check import Comparison, StoreCheck
from statestore.kafka.admin import Admin
from statestore.local.checkpoint import Checkpoint, TaskDatabase
from statestore.local.directories import OWNER, staging_folder, sync
from statestore.recovery import rates
from statestore.recovery.facts import UNUSABLE, unusable, why_not_opened

# No pipeline can have this name.
_DRAINED = ".drained"


def is_drained(states: Path) -> bool:
    """Whether the server with this root directory was drained."""
    return (states / _DRAINED).exists()


def set_drained(states: Path, drained: bool) -> None:
    """Durably record whether the server with this root directory is drained."""
    states.mkdir(parents=True, exist_ok=True, mode=0o700)
    if drained:
        (states / _DRAINED).touch()
    else:
        (states / _DRAINED).unlink(missing_ok=True)
    sync(states)


def stored_tasks(folder: Path) -> dict[str, float]:
    """The tasks that have a store in a pipeline's directory, each with the seconds since it was last opened.

    Every open rewrites the task's lock file. Ages, unlike times, can be compared between machines.
    """
    ages = {}
    for owner in folder.glob(f"*{OWNER}"):
        with suppress(FileNotFoundError):
            if owner.with_suffix("").is_dir():
                ages[owner.stem] = time.time() - owner.stat().st_mtime
    return ages


def discard_store(spec: TaskSpec) -> None:
    """Delete the store of a closed task that has moved to another server.

    It first gets the name of an unfinished restore, so that a crash cannot leave a part of it to be opened.
    """
    unfinished = staging_folder(spec.folder)
    shutil.rmtree(unfinished, ignore_errors=True)
    spec.folder.rename(unfinished)
    reach("move.discarding")
    shutil.rmtree(unfinished, ignore_errors=True)


def stored_version(spec: TaskSpec) -> tuple[Checkpoint | None, str]:
    """The checkpoint of the task's local store, or None and the reason it is unusable.

    Takes no lock, writes nothing.
    """
    problem = why_not_opened(spec.folder)
    if problem or not spec.folder.exists():
        return None, problem
    try:
        with closing(TaskDatabase.open_read_only(spec.folder, [spec.store.name], RocksConfig())) as database:
            checkpoint = database.checkpoint()
    except UNUSABLE as error:
        return None, unusable(error)
    return checkpoint, "" if checkpoint is not None else "local store is incomplete"


def describe_folder(spec: TaskSpec) -> dict[str, Any]:
    """A JSON object that says whether the task's directory exists, and has its checkpoint or why it is unusable."""
    checkpoint, problem = stored_version(spec)
    return {"exists": spec.folder.exists(), "checkpoint": checkpoint and asdict(checkpoint), "problem": problem}


def verify_folder(spec: TaskSpec, config: ServerConfig, command: dict[str, Any]) -> dict[str, Any]:
    """Compare the task's local store with its committed checksum, its changelog or a snapshot, as `command` says."""
    with TemporaryDirectory(dir=spec.folder.parent, prefix=f"{spec.name}.verify-") as work:
        check = StoreCheck(config.kafka, config.snapshots, lambda _spec: Path(work, "other"))
        verified = check.run(spec, Comparison(**command["how"]), has_committed=command["has_committed"])
    return {"verified": verified and asdict(verified)}


def require_dropped(spec: TaskSpec, config: ServerConfig) -> None:
    """Raise `InvalidInput` unless the task's directory is under this server's root and its changelog was deleted."""
    if config.states is None or spec.folder.resolve().parent.parent != config.states.resolve():
        raise InvalidInput("the folder is not one of this store server's", task=spec.name, pipeline=spec.pipeline)
    if Admin(config.kafka).describe([spec.store.changelog_topic]):
        raise InvalidInput("the task's changelog still exists, so its store is kept", task=spec.name)


def delete_folder(spec: TaskSpec) -> dict[str, Any]:
    """Delete a closed task's store and its sibling files, and the pipeline's directory if it is then empty."""
    existed = spec.folder.exists()
    for path in (spec.folder, *spec.folder.parent.glob(f"{spec.folder.name}.*")):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    (spec.folder.parent / rates.FILE).unlink(missing_ok=True)
    with suppress(OSError):
        spec.folder.parent.rmdir()
    return {"deleted": existed}
