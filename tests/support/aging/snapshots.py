"""The flushes and snapshots of an old task."""

import shutil
import time
from contextlib import closing
from dataclasses import replace

from statestore.config import RocksConfig
from statestore.local.checkpoint import TaskDatabase, checkpoint_entries
from statestore.snapshots.copy import draft_manifest
from statestore.snapshots.hashes import FileHashes
from statestore.snapshots.manifest import HistoryEntry, SnapshotFile

BATCHES_PER_SNAPSHOT = 25
# A record and a marker, in the changelog.
OFFSETS_PER_BATCH = 2
BATCH_MS = 600_000 // BATCHES_PER_SNAPSHOT


def advanced(commit, batches):
    """The commit record after so many more batches that changed nothing."""
    stores = {name: replace(at, offset=at.offset + batches * OFFSETS_PER_BATCH) for name, at in commit.stores.items()}
    return replace(commit, batch=commit.batch + batches, stores=stores)


def write_snapshots(spec, repository, commit, batches):
    """Take the store from `commit` through `batches` more, with a snapshot every ten minutes up to now.

    Each can be restored. `take_snapshot` would list all earlier ones each time.
    """
    objects, layout = repository.objects, repository.layout
    objects.delete([each.key for each in repository.manifests().values()])
    began_ms = int(time.time() * 1000) - batches * BATCH_MS
    copy, hashes, stored = spec.folder.with_name(f"{spec.folder.name}.copy"), FileHashes(), set()

    def step(number):
        then = advanced(commit, number)
        offsets = {name: at.offset for name, at in then.stores.items()}
        return HistoryEntry(then.batch, offsets, began_ms + number * BATCH_MS, then.ends, then.order, then.notes)

    with closing(TaskDatabase(spec.folder, [spec.store.name], RocksConfig())) as store:
        for last in range(BATCHES_PER_SNAPSHOT, batches + 1, BATCHES_PER_SNAPSHOT):
            steps = tuple(map(step, range(last - BATCHES_PER_SNAPSHOT, last + 1)))
            checkpoint = advanced(commit, last).checkpoint(spec.tasks, steps[-1].at_ms)
            space, entries = checkpoint_entries(checkpoint)
            # Tombstones of rising keys give files that do not overlap, and leave the state as it is.
            store.database.write({space: entries, spec.store.name: [(b"\xff" * 16 + last.to_bytes(8), None)]})
            store.database.copy_to(copy)
            files = tuple(SnapshotFile(name, *found) for name, found in hashes.of_folder(copy).items())
            for file in files:
                if file.sha256 not in stored:
                    objects.upload(copy / file.name, layout.file(file.sha256))
                    stored.add(file.sha256)
            shutil.rmtree(copy)
            draft = draft_manifest(spec, layout.batches_topic_id, commit, checkpoint, steps)
            manifest = replace(draft, files=files, write_id=str(last), taken_at_ms=steps[-1].at_ms)
            objects.put(layout.manifest(manifest.batch), manifest.encode())
