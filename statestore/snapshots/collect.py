"""Garbage collection of one task's snapshots. The order of the steps makes it safe; `leases` explains why.

    1 mark        write a lease that stops new snapshots from reusing files
    2 list        list the data files, with their ages by the storage's clock
    3 read        then read all manifests; if one is unreadable, stop before anything is deleted
    4 manifests   delete those that are beyond the newest `keep` and older than `retention_s`
    5 pins        read the leases that protect the files of snapshots and restores in progress
    6 files       delete those older than `minimum_age_s` that no kept manifest and no unexpired pin references
    7 uploads     abort multipart uploads older than the minimum age, whose writers' pins have long expired

The minimum age protects what a paused or slow writer sends late, and is longer than any pin's lifetime. A delete
request that got no reply may still take effect, and could remove a file that a new snapshot has started to reuse. So
after such a request, a mark is left in place for a while.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Any

import structlog

from statestore.config import SnapshotConfig
from statestore.errors import DataCorrupted, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.objects.base import ObjectInfo
from statestore.snapshots.leases import DatedLease, Lease, drop_lease, put_dated_lease, put_lease, read_leases
from statestore.snapshots.manifest import Manifest
from statestore.snapshots.repository import Repository, UnreadableManifest

# Keys deleted between two checks of the mark's expiry. This is also S3's limit for one request.
_DELETE_BATCH_KEYS = 1000
# Longer than a timed-out request can stay in flight.
_IN_FLIGHT_MAX_S = 900.0

log = structlog.get_logger()


class DeletionInDoubt(Unavailable):
    """A delete request got no reply, and may still take effect."""


@dataclass(frozen=True)
class GcResult:
    """What a garbage collection deleted and kept, or with `dry_run`, what it would delete and keep."""

    prefix: str
    dry_run: bool
    snapshots_deleted: tuple[int, ...]
    snapshots_kept: tuple[int, ...]
    files_deleted: int
    bytes_freed: int
    uploads_aborted: int
    files_kept: int
    files_pinned: int
    seconds: float

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "seconds": round(self.seconds, 3)}


def collect_garbage(
    repository: Repository, config: SnapshotConfig, *, dry_run: bool = False, dropped: bool = False
) -> GcResult:
    """Delete expired snapshots and unreferenced files. With `dry_run`, only report them.

    If the task was `dropped`, every snapshot older than the minimum age is deleted. Raises `DataCorrupted`, and deletes
    nothing, if a manifest is unreadable.
    """
    started = time.monotonic()
    objects, layout = repository.objects, repository.layout
    with _gc_lease(repository, config) as mark:
        reach("collect.marked")
        files = list(objects.list(layout.files))
        reach("collect.listed")
        manifests = _manifests(repository)
        present = {repository.layout.sha256_of(file.key) for file in files}
        kept, expired = _split(manifests, present, config, mark.now_s, dropped=dropped)
        if not dry_run:
            _delete(repository, mark, [layout.manifest(m.batch) for m in expired], "collect.in-manifests")
        reach("collect.manifests-deleted")
        pins = read_leases(objects, layout.pins, mark.now_s)
        reach("collect.pins-read")
        needed = {file.sha256 for manifest in kept for file in manifest.files}
        candidates = [f for f in files if _is_garbage(repository, f, needed | pins.files, config, mark.now_s)]
        garbage = [f for f in candidates if _is_still_old(repository, f, config, mark.now_s)]
        if not dry_run:
            expired_keys = [*pins.expired_keys, *read_leases(objects, layout.marks, mark.now_s).expired_keys]
            _delete(repository, mark, [*(file.key for file in garbage), *expired_keys], "collect.in-files")
        reach("collect.files-deleted")
        aborted = _abort_uploads(repository, config, mark, dry_run=dry_run)
        reach("collect.uploads-aborted")
    return GcResult(
        prefix=layout.prefix,
        dry_run=dry_run,
        snapshots_deleted=tuple(manifest.batch for manifest in expired),
        snapshots_kept=tuple(manifest.batch for manifest in kept),
        files_deleted=len(garbage),
        bytes_freed=sum(file.bytes for file in garbage),
        uploads_aborted=aborted,
        files_kept=len(files) - len(garbage),
        files_pinned=len(pins.files),
        seconds=time.monotonic() - started,
    )


@contextmanager
def _gc_lease(repository: Repository, config: SnapshotConfig) -> Iterator[DatedLease]:
    """Hold the lease ("mark") that announces a running garbage collection and blocks new snapshots.

    If a delete request got no reply, a short-lived mark is left in its place, because the delete may still take effect.
    """
    objects, marks = repository.objects, repository.layout.marks
    mark = put_dated_lease(objects, marks, "collection", (), config.pin_life_s)
    try:
        yield mark
    except DeletionInDoubt:
        try:
            put_lease(objects, marks, "collection", (), min(_IN_FLIGHT_MAX_S, config.pin_life_s))
        except RollforwardError as error:
            log.warning(
                "could not shorten the garbage collection lease; it will expire on its own",
                lease=mark.key,
                error=str(error),
            )
            raise
        drop_lease(objects, mark)
        raise
    except BaseException:
        drop_lease(objects, mark)
        raise
    drop_lease(objects, mark)


def _manifests(repository: Repository) -> list[Manifest]:
    found: list[Manifest] = []
    for manifest in repository.newest_first():
        if isinstance(manifest, UnreadableManifest):
            raise DataCorrupted(
                "garbage collection cannot run while a manifest is unreadable",
                key=manifest.key,
                error=manifest.reason,
                hint="inspect the manifest, and delete it if it cannot be repaired",
            )
        found.append(manifest)
    return found


def _split(
    manifests: list[Manifest], present: set[str | None], config: SnapshotConfig, now_s: float, *, dropped: bool
) -> tuple[list[Manifest], list[Manifest]]:
    """Split a task's snapshot manifests, given newest first, into (kept, expired).

    Only snapshots with all their files count towards `config.keep`, the number of snapshots to keep.
    """
    kept: list[Manifest] = []
    expired: list[Manifest] = []
    keep, retention_s = (0, config.minimum_age_s) if dropped else (config.keep, config.retention_s)
    complete = 0
    for manifest in manifests:
        age_s = now_s - manifest.taken_at_ms / 1000
        is_complete = all(file.sha256 in present for file in manifest.files)
        # A snapshot that was completed during the listing may only appear to lack files.
        fresh = age_s < retention_s or (not is_complete and age_s < config.minimum_age_s)
        (kept if complete < keep or fresh else expired).append(manifest)
        complete += is_complete
    return kept, expired


def _is_garbage(
    repository: Repository, file: ObjectInfo, needed: set[str], config: SnapshotConfig, now_s: float
) -> bool:
    if now_s - file.modified_at_s < config.minimum_age_s:
        return False
    # A key that is not a SHA-256 is left over from an interrupted upload, and is garbage too.
    return repository.layout.sha256_of(file.key) not in needed


def _is_still_old(repository: Repository, file: ObjectInfo, config: SnapshotConfig, now_s: float) -> bool:
    """Whether a snapshot data file still exists and is old enough to delete, according to a new HEAD request.

    A snapshot may have refreshed the file since it was listed, or the listing may be stale.
    """
    now = repository.objects.head(file.key)
    return now is not None and now_s - now.modified_at_s >= config.minimum_age_s


def _delete(repository: Repository, mark: Lease, keys: list[str], point: str) -> None:
    for start in range(0, len(keys), _DELETE_BATCH_KEYS):
        mark.require_alive()
        try:
            repository.objects.delete(keys[start : start + _DELETE_BATCH_KEYS])
        except Unavailable as error:
            raise DeletionInDoubt(error.message, hint=error.hint, **error.fields) from error
        reach(point)


def _abort_uploads(repository: Repository, config: SnapshotConfig, mark: DatedLease, *, dry_run: bool) -> int:
    """Abort the multipart uploads that crashed writers have left for `minimum_age_s`, and return their number.

    The storage may not support or permit listing uploads. That is logged, and does not fail the collection.
    """
    objects, aborted = repository.objects, 0
    try:
        for upload in list(objects.unfinished(repository.layout.prefix)):
            if mark.now_s - upload.begun_at_s < config.minimum_age_s:
                continue
            mark.require_alive()
            if not dry_run:
                objects.abort(upload)
            aborted += 1
    except RollforwardError as error:
        log.warning("could not abort unfinished uploads", prefix=repository.layout.prefix, error=str(error))
    return aborted
