"""A user's program of the store library. As a script, it commits once and is killed in its second commit.

Usage: library_program.py BOOTSTRAP_SERVERS NAME FOLDER, with ROLLFORWARD_FAILPOINTS set. NAME is the application and
its input topic. The release runs the script; the tests open the same stores with the working tree.
"""

import os
import sys
from pathlib import Path

from statestore import failpoints, stores
from statestore.config import KafkaConfig, StreamConfig
from statestore.context import RecordContext
from statestore.store import TransactionalMechanism
from statestore.streamtask import StreamTask
from statestore.typed.serdes import LONG, STRING
from statestore.windows import Windowed

HOUR_MS = 3_600_000
# What `contents` returns after the second commit.
COMMITTED = ({"kept": 1, "changed": 20, "added": 30}, 4, 5, 6, 7)


def build_stores():
    counts = stores.persistent_transactional_key_value_store("counts", mechanism=TransactionalMechanism.SECONDARY_STORE)
    windows = stores.persistent_transactional_window_store("windows", HOUR_MS, 1000)
    sessions = stores.persistent_transactional_session_store("sessions", HOUR_MS)
    versions = stores.persistent_transactional_versioned_key_value_store("versions", HOUR_MS)
    return [
        stores.key_value_store_builder(counts, STRING, LONG).build(),
        stores.window_store_builder(windows, STRING, LONG).build(),
        stores.session_store_builder(sessions, STRING, LONG).build(),
        stores.versioned_key_value_store_builder(versions, STRING, LONG).build(),
    ]


def contents(counts, windows, sessions, versions):
    history = (versions.get("v", 4999).value, versions.get("v", 5000).value)
    return dict(counts.all()), windows.fetch_one("w", 5000), sessions.fetch_session("s", 4000, 5000), *history


def stream_task(bootstrap_servers, name, folder, built):
    config = StreamConfig(name, KafkaConfig(bootstrap_servers), (name,), 0, Path(folder), commit_interval_ms=30_000)
    # The records' timestamps are in 1970, so the broker would delete or compact them at its next check.
    keep = {"retention.ms": "-1", "min.compaction.lag.ms": str(10**13)}
    return StreamTask(config, built, topic_configs={store.name: keep for store in built})


def main(bootstrap_servers, name, folder):
    counts, windows, sessions, versions = built = build_stores()
    with stream_task(bootstrap_servers, name, folder, built) as task:
        task.take(RecordContext(name, 0, task.next_offset(name), 5000))
        counts.put_all([("kept", 1), ("changed", 2), ("deleted", 3)])
        windows.put("w", 4, 5000)
        sessions.put(Windowed("s", 4000, 5000), 5)
        versions.put("v", 6, 4000)
        versions.put("v", 7, 5000)
        task.commit()

        task.take(RecordContext(name, 0, 1, 6000))
        counts.put_all([("changed", 20), ("deleted", None), ("added", 30)])
        # Kafka has committed by then, and the store has written its commit file but not applied it.
        failpoints.arm(Path(os.environ["ROLLFORWARD_FAILPOINTS"]), "secondary.commit-file-written")
        task.commit()


if __name__ == "__main__":
    main(*sys.argv[1:])
