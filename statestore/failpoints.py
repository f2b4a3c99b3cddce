"""Named points between the steps of a protocol, at which a test can kill or pause the process.

A point is armed by a file with its name in the directory `ROLLFORWARD_FAILPOINTS`. The file holds the number of times
to pass before firing, and the signal. It is deleted before the signal is sent, so a point fires only once, however many
processes reach it or are restarted. Without that variable a point costs one comparison.
"""

import fcntl
import os
import signal
from pathlib import Path

FOLDER = os.environ.get("ROLLFORWARD_FAILPOINTS")

# In the order in which a batch reaches them. The crash test kills at every one.
SERVER_POINTS = (
    "own.before-init",
    "own.after-init",
    "recover.before-replay",
    "recover.in-replay",
    "recover.after-replay",
    "stage.in-stream",
    "stage.closed",
    "commit.before-begin",
    "commit.begun",
    "commit.in-produce",
    "commit.produced",
    "commit.delivered",
    "commit.position-sent",
    "commit.committed",
    "apply.before-write",
    "apply.written",
    "apply.before-answer",
)
DRIVER_POINTS = (
    "driver.owned",
    "driver.before-plan",
    "driver.planned",
    "driver.job-done",
    "driver.ahead",
    "driver.some-committed",
    "driver.all-committed",
    "driver.before-done-commit",
    "driver.done",
)
# Reached only by a producer that takes a new epoch, after it has lost a request or failed.
RENEW_POINTS = ("renew.before-init", "renew.after-init")
# Reached only in a transaction of the driver that also has a summary of the batch log.
SUMMARY_POINTS = ("driver.summary-sent",)
# Reached only when the consumer group's offsets are committed apart from a batch.
GROUP_POINTS = ("driver.offsets-sent",)
# Reached only by a query with several stages.
CHAIN_POINTS = ("chain.between-stages", "chain.planned", "chain.trimmed")
# While a delivery stage joins a query that had a Kafka sink.
JOIN_POINTS = ("chain.joining",)
# Before each batch of a trigger but its first is planned.
TRIGGER_POINTS = ("trigger.continued",)
# In a script: around the registration of a query that deploy did not see, and before the script's end is recorded.
SCRIPT_POINTS = ("script.before-register", "script.registered", "script.ended")
# Before the driver takes ownership of each stage.
START_POINTS = ("driver.before-own",)
# In a Spark worker, after the server has staged the whole attempt and before Spark learns of it.
WORKER_POINTS = ("worker.staged",)
# Reached only when Spark segments split an attempt into parts.
PART_POINTS = ("stage.part-closed",)
# Reached only by a batch that exceeds the memory budget. `SECONDARY_POINTS` follow the last one.
LARGE_BATCH_POINTS = ("stage.spilled", "stage.in-secondary", "commit.queue-drained", "apply.marked")
# Reached only by a batch that is too large for the transaction timeout.
SHORTEN_POINTS = ("driver.shortened",)
# Reached only when the driver computes a batch itself.
SMALL_POINTS = ("driver.small",)
# Reached only by a backfill.
RECOMPUTE_POINTS = ("driver.backfill-indexed", "driver.recomputed", "driver.slice-done", "driver.slice-recorded")
# In a general backfill: a batch of the scratch run is done; a batch of corrections is planned, and is committed.
BACKFILL_POINTS = ("backfill.read", "backfill.planned", "backfill.corrected")
# In the backfill of a script's sink: Spark's query is held; around a slice's commit; in restoring a file sink's batch ids.
SINK_BACKFILL_POINTS = (
    "sink-backfill.held",
    "sink-backfill.before-commit",
    "sink-backfill.committed",
    "sink-backfill.in-overwrite",
    "sink-backfill.in-restore",
    "sink-backfill.in-trim",
    # The query's own function has returned from a slice.
    "sink-backfill.sent",
)
# In a run that archives a topic.
ARCHIVE_POINTS = ("archive.before-put", "archive.put")
# Reached only when an expression fails on a poison record.
REFUSE_POINTS = ("driver.refused",)
# Met only where a script's code fails on a row after routing: its dead letter is staged, and not committed.
ISOLATE_POINTS = ("driver.isolated",)
# In the command that replays dead letters.
REPLAY_POINTS = ("replay.owned", "replay.before-commit", "replay.committed")
# In any task's store, in the order of a transaction that spills and then a recovery.
SPILL_POINTS = ("spill.begun", "spill.in", "spill.done")
# Whenever a column family is dropped.
DROP_POINTS = ("drop.unlisted", "drop.flushed", "drop.dropped")
INDEXED_POINTS = ("indexed.before-write", "indexed.written", "indexed.dropped")
SECONDARY_POINTS = (
    "secondary.synced",
    "secondary.commit-file-unnamed",
    "secondary.commit-file-written",
    "secondary.in-copy",
    "secondary.before-last-write",
    "secondary.copied",
    "secondary.in-drop",
    "secondary.dropped",
    "secondary.commit-file-deleted",
    "secondary.emptied",
)
SECONDARY_OPENING_POINTS = ("secondary.roll-forward", "secondary.discarded")
STORE_RESTORE_POINTS = ("restore.before-write", "restore.written", "restore.ended")
STORE_POINTS = (
    *SPILL_POINTS,
    *INDEXED_POINTS,
    *SECONDARY_POINTS,
    *SECONDARY_OPENING_POINTS,
    *STORE_RESTORE_POINTS,
    *DROP_POINTS,
)
# In the order in which a snapshot, a restore and a garbage collection reach them.
SNAPSHOT_POINTS = (
    "snapshot.before-copy",
    "snapshot.copied",
    "snapshot.hashed",
    "snapshot.pinned",
    "snapshot.in-upload",
    "snapshot.uploaded",
    "snapshot.manifest-put",
    "snapshot.unpinned",
)
# While a driver takes a restore point, and between the deletion of points and that of their snapshots.
TAKE_POINT_POINTS = ("point.held", "point.uploaded", "point.published")
EXPIRE_POINT_POINTS = ("point.expired",)
RESTORE_POINTS = (
    "restore.pinned",
    "restore.in-download",
    "restore.downloaded",
    "restore.before-rename",
    "restore.renamed",
)
# In the order of a changelog bulk load. Only a `StreamTask` starts from a copy of its database.
LOAD_COPY_POINTS = ("load.copied",)
# Only a `StreamTask` drops the segments that have expired after the load.
LOAD_EXPIRE_POINTS = ("load.expired",)
LOAD_POINTS = ("load.in-build", "load.loaded", "load.built", "load.before-rename", "load.renamed")
COLLECT_POINTS = (
    "collect.marked",
    "collect.listed",
    "collect.in-manifests",
    "collect.manifests-deleted",
    "collect.pins-read",
    "collect.in-files",
    "collect.files-deleted",
    "collect.uploads-aborted",
)
# In the order in which a point-in-time version is built.
PAST_POINTS = ("past.in-tail", "past.built")
# In the order in which a reset, rewind or clone replaces the committed state.
REWRITE_POINTS = (
    "rewrite.owned",
    "rewrite.opened",
    "rewrite.in-produce",
    "rewrite.position-sent",
    "rewrite.before-commit",
    "rewrite.committed",
)
# Reached only by a reset or rewind of a query with several stages.
REWRITE_CHAIN_POINTS = ("rewrite.between-stages",)
# Reached only by a rewind, before its first transaction.
REWRITE_UNDO_POINTS = ("rewrite.points-undone",)
# Of a driver that has a script's earlier version finish a batch: in the driver, then in that version's process.
EARLIER_VERSION_POINTS = ("earlier.spawned", "earlier.finished")
# In a command that checks a script, after each write that it has let the script make.
CHECK_POINTS = ("check.written",)
# While a deploy records its service as the owner of a pipeline name, and before a drop deletes that record.
OWNER_POINTS = ("owner.checked", "owner.recorded", "owner.before-release")
# Of a driver that discards an earlier version's undelivered rows. The points of a rewrite come between them.
UNDELIVERED_POINTS = ("undelivered.built", "undelivered.rolled-back")
REPLACE_POINTS = ("replace.stored", "replace.stopped")
# In the order of an agent's request to start a driver. Every launch reaches the second.
AGENT_POINTS = ("agent.taken", "launch.spawned", "agent.performed")
# In a new driver process, before it has a row in the registry.
LAUNCH_POINTS = ("launch.begun",)
# In the order of a fork: the first in the fork server, the others in the new process.
FORK_POINTS = ("fork.requested", "fork.adopted", "fork.set-up")
# Around the transaction that takes a pipeline from a lost agent, and before a failed driver's successor is launched.
TAKEOVER_POINTS = ("takeover.decided", "takeover.moved", "restart.recorded")
# In the order of a task's planned move within a pool of store servers. The last is in the old server, the others in the driver.
MOVE_POINTS = ("move.snapshot-taken", "move.caught-up", "move.opened", "move.closed", "move.discarding")
# In a driver whose own tasks commit together: before the transaction, and after it has failed.
JOINT_POINTS = ("joint.joined", "joint.in-doubt")
# In the order of a move of tasks from the driver to its store servers.
LEAVE_POINTS = ("leave.servers-started", "leave.closed", "leave.opened")
# In a standby's server, in the order of a round and of a promotion. The points of a recovery come between them.
FOLLOW_POINTS = ("follow.marked", "follow.replayed", "follow.applied")
PROMOTE_POINTS = ("promote.fenced", "promote.caught-up", "promote.unmarked")
# While a rescale or an import replaces a generation. The last two are in the installation of a local store.
GENERATION_POINTS = (
    "generation.begun",
    "generation.in-load",
    "generation.positions-sent",
    "generation.loaded",
    "generation.verified",
    "generation.retired",
    "generation.switched",
    "generation.before-rename",
    "generation.renamed",
)
# In the rewind of a whole pipeline. Those of a sink and a query are reached after each one.
PIPELINE_REWIND_POINTS = (
    "rewind.begun",
    "rewind.stopped",
    "rewind.planned",
    "rewind.reverted",
    "rewind.warned",
    "rewind.sink-restored",
    "rewind.query-restored",
    "rewind.ended",
)
# When a pipeline is marked as stopped for the preview of its rewind.
PREVIEW_POINTS = ("rewind.held-for-preview",)
# With a function's tables: in a driver after a call of the function, and in a rewind after each table.
FUNCTION_TABLE_POINTS = ("function.before-marks", "rewind.table-restored")
# In a driver, before and after it records a write that --writes does not declare.
UNDECLARED_WRITE_POINTS = ("function.before-target", "function.target-recorded")
# For a query that streams from a restored table: in the rewind, and in the order of its next start.
READER_POINTS = ("rewind.reader-held",)
GAP_POINTS = ("gap.held", "gap.planned", "gap.without-metadata", "gap.caught-up", "gap.in-jump", "gap.passed")
# For a query on Spark: in its driver, and in the order of its rewind. The rename is that of each file of the checkpoint.
SPARK_POINT_POINTS = ("spark-point.before-put",)
# With state: while a point copies it, and while a rewind or a start writes it.
SPARK_STATE_POINTS = ("spark-state.in-upload", "spark-state.uploaded", "spark-state.thinned")
SPARK_STATE_RESTORE_POINTS = ("spark-state.deleted", "spark-state.in-restore")
# In a driver: at the end of a run, and at the next start, which rebuilds the checkpoint.
SPARK_REBUILD_POINTS = (
    "spark-rebuild.before-stop-record",
    "spark-rebuild.in-discard",
    "spark-rebuild.numbered",
    "spark-rebuild.start-recorded",
)
SPARK_REWIND_POINTS = (
    "spark-rewind.before-rename",
    "spark-rewind.sink-padded",
    "spark-rewind.moved",
    "spark-rewind.undone",
)
RESCALE_POINTS = ("rescale.stopped", "rescale.before-start")
# In a deploy that imports state from Spark, before `GENERATION_POINTS`. The first is in the process that runs the script.
IMPORT_POINTS = ("import.in-read", "import.registered", "import.delivery-moved")
# In the process that exports a query's state to Spark. The last comes before each move that publishes the checkpoint.
EXPORT_POINTS = ("export.read", "export.written", "export.in-publish")
# In an API server.
OPERATION_POINTS = ("operation.stored", "operation.done")
CLONE_POINTS = ("clone.deployed", "clone.marked")
ROLLBACK_POINTS = ("rollback.before-delete",)
# In the order of a metastore statement. The next two groups are for checkpointing and restoring the command log.
METASTORE_POINTS = (
    "statement.before-init",
    "statement.initialised",
    "statement.begun",
    "statement.caught-up",
    "statement.validated",
    "statement.expected",
    "statement.produced",
    "statement.committed",
    "projection.before-write",
    "projection.written",
    "statement.applied",
)
CHECKPOINT_POINTS = ("checkpoint.part-sent", "checkpoint.sent", "checkpoint.committed", "checkpoint.trimmed")
LOG_RESTORE_POINTS = ("restore.deleted", "restore.created", "restore.sent", "restore.committed")
# In a `StreamTask`, in the order of an open and a commit.
PROGRAM_POINTS = (
    "program.before-init",
    "program.after-init",
    "program.in-restore",
    "program.restored",
    "program.claimed",
    "program.taken",
    "program.before-commit",
    "program.cache-flushed",
    "program.before-begin",
    "program.begun",
    "program.in-send",
    "program.sent",
    "program.delivered",
    "program.offsets-sent",
    "program.committed",
    "program.in-apply",
    "program.applied",
)
# In a delivery stage. "claimed" is reached only with Spark's file sink.
DELIVERY_POINTS = ("delivery.before-write", "delivery.claimed", "delivery.written")
# In a Parquet or Delta sink that is written from Arrow, and around it for a query that keeps Spark's checkpoint.
LAKE_POINTS = ("lake.written", "lake.in-upload", "lake.before-commit")
LAKE_CHECKPOINT_POINTS = ("lake.checkpoint-planned", "lake.checkpoint-delivered")
# While such a query replaces the id in a checkpoint that it takes over.
LAKE_METADATA_POINTS = ("lake.metadata-written", "lake.metadata-deleted")
# Where Python workers write the files of a batch that Structured Streaming runs.
ARROW_POINTS = ("arrow.uploaded", "arrow.before-commit", "arrow.committed")
# In a write inside `foreachBatch`, or to a SQL pipeline's sink. "committed" is for JDBC, and "in-publish" for files.
WRITE_POINTS = ("write.before-commit", "write.committed", "write.in-publish", "write.done")
# Once a function's append of files is committed and recorded for a rewind, before the first of them shows.
APPEND_RECORD_POINTS = ("write.recorded",)
# Around a rewind's restore of a Delta or file sink; and in an exchange of files that can be undone.
SINK_RESTORE_POINTS = ("sink.before-restore", "sink.restored")
KEPT_FILE_POINTS = ("sink.exchange-noted", "sink.file-kept")
ALL_POINTS = (
    *SINK_RESTORE_POINTS,
    *KEPT_FILE_POINTS,
    *DELIVERY_POINTS,
    *ARROW_POINTS,
    *LAKE_POINTS,
    *LAKE_CHECKPOINT_POINTS,
    *LAKE_METADATA_POINTS,
    *WRITE_POINTS,
    *APPEND_RECORD_POINTS,
    *SCRIPT_POINTS,
    *PART_POINTS,
    *SHORTEN_POINTS,
    *LARGE_BATCH_POINTS,
    *SMALL_POINTS,
    *REFUSE_POINTS,
    *ISOLATE_POINTS,
    *REPLAY_POINTS,
    *RECOMPUTE_POINTS,
    *BACKFILL_POINTS,
    *SINK_BACKFILL_POINTS,
    *ARCHIVE_POINTS,
    *SERVER_POINTS,
    *DRIVER_POINTS,
    *RENEW_POINTS,
    *SUMMARY_POINTS,
    *GROUP_POINTS,
    *CHAIN_POINTS,
    *JOIN_POINTS,
    *TRIGGER_POINTS,
    *START_POINTS,
    *WORKER_POINTS,
    *STORE_POINTS,
    *PROGRAM_POINTS,
    *SNAPSHOT_POINTS,
    *TAKE_POINT_POINTS,
    *EXPIRE_POINT_POINTS,
    *RESTORE_POINTS,
    *LOAD_COPY_POINTS,
    *LOAD_EXPIRE_POINTS,
    *LOAD_POINTS,
    *COLLECT_POINTS,
    *PAST_POINTS,
    *REWRITE_POINTS,
    *REWRITE_CHAIN_POINTS,
    *REWRITE_UNDO_POINTS,
    *REPLACE_POINTS,
    *CHECK_POINTS,
    *OWNER_POINTS,
    *UNDELIVERED_POINTS,
    *EARLIER_VERSION_POINTS,
    *AGENT_POINTS,
    *LAUNCH_POINTS,
    *FORK_POINTS,
    *TAKEOVER_POINTS,
    *MOVE_POINTS,
    *JOINT_POINTS,
    *LEAVE_POINTS,
    *FOLLOW_POINTS,
    *PROMOTE_POINTS,
    *IMPORT_POINTS,
    *EXPORT_POINTS,
    *OPERATION_POINTS,
    *CLONE_POINTS,
    *GENERATION_POINTS,
    *RESCALE_POINTS,
    *SPARK_POINT_POINTS,
    *SPARK_STATE_POINTS,
    *SPARK_STATE_RESTORE_POINTS,
    *SPARK_REBUILD_POINTS,
    *SPARK_REWIND_POINTS,
    *PIPELINE_REWIND_POINTS,
    *PREVIEW_POINTS,
    *FUNCTION_TABLE_POINTS,
    *UNDECLARED_WRITE_POINTS,
    *READER_POINTS,
    *GAP_POINTS,
    *ROLLBACK_POINTS,
    *METASTORE_POINTS,
    *CHECKPOINT_POINTS,
    *LOG_RESTORE_POINTS,
)


def arm(folder: Path, name: str, *, passes: int = 0, with_signal: str = "SIGKILL") -> None:
    """Make the point `name` send the signal to the process that reaches it after `passes` earlier visits.

    With SIGSTOP a test can start a competing process, and then resume the first with SIGCONT.
    """
    if name not in ALL_POINTS:
        raise ValueError(f"no failpoint is named {name}")
    (folder / name).write_text(f"{passes} {signal.Signals[with_signal].name}")


def is_armed(folder: Path, name: str) -> bool:
    """Whether the failpoint is armed and has not fired yet."""
    return (folder / name).exists()


def reach(name: str) -> None:
    """Mark a failpoint in the code. If a test has armed it and its skip count is used up, signal this process."""
    if FOLDER is None:
        return
    point = Path(FOLDER, name)
    try:
        with point.open("r+") as file:
            # Servers reach a point at the same moment. Each must count, and only one may take it.
            fcntl.flock(file, fcntl.LOCK_EX)
            count, name_of_signal = file.read().split()
            if int(count) > 0:
                file.seek(0)
                file.write(f"{int(count) - 1} {name_of_signal}")
                file.truncate()
                return
            point.unlink()
    except FileNotFoundError, ValueError:
        return
    die(signal.Signals[name_of_signal])


def die(by: signal.Signals = signal.SIGKILL) -> None:
    """Send this process the signal. In-process tests replace this function with one that raises."""
    os.kill(os.getpid(), by)
