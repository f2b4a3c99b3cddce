"""A program of the store library that commits once and is killed in its second commit, after the commit file.

Usage: write_library_stores.py BOOTSTRAP_SERVERS TOPIC FOLDER, with ROLLFORWARD_FAILPOINTS set.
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
bootstrap_servers, topic, folder = sys.argv[1:]
secondary = TransactionalMechanism.SECONDARY_STORE
counts = stores.key_value_store_builder(
    stores.persistent_transactional_key_value_store("counts", mechanism=secondary), STRING, LONG
).build()
windows = stores.window_store_builder(
    stores.persistent_transactional_window_store("windows", HOUR_MS, 1000), STRING, LONG
).build()
sessions = stores.session_store_builder(
    stores.persistent_transactional_session_store("sessions", HOUR_MS), STRING, LONG
).build()
versions = stores.versioned_key_value_store_builder(
    stores.persistent_transactional_versioned_key_value_store("versions", HOUR_MS), STRING, LONG
).build()
config = StreamConfig("library", KafkaConfig(bootstrap_servers), (topic,), 0, Path(folder), commit_interval_ms=30_000)

with StreamTask(config, [counts, windows, sessions, versions]) as task:
    task.take(RecordContext(topic, 0, task.next_offset(topic), 5000))
    counts.put_all([("kept", 1), ("changed", 2), ("deleted", 3)])
    windows.put("w", 4, 5000)
    sessions.put(Windowed("s", 4000, 5000), 5)
    versions.put("v", 6, 4000)
    versions.put("v", 7, 5000)
    task.commit()

    task.take(RecordContext(topic, 0, 1, 6000))
    counts.put_all([("changed", 20), ("deleted", None), ("added", 30)])
    failpoints.arm(Path(os.environ["ROLLFORWARD_FAILPOINTS"]), "secondary.commit-file-written")
    task.commit()
