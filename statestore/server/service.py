"""The store server: a process that owns tasks and serves them over Arrow Flight.

    do_exchange  read    keys in, committed states out, batch by batch
                 scan    key ranges in, their committed entries out
                 write   rows in (`staging.SCHEMA`), one acknowledgement when the attempt is complete
    do_action    open, close, commit-load, commit, snapshot, figures, ping; describe-, verify- and delete-folder
    do_get       entries of a store, for queries

There is one process per core, because tasks in one process compete for the GIL. See `server/transport.py` for addresses
and authentication.

A server that a driver starts reads its configuration from the first line of stdin. It exits when stdin closes, so it
never outlives the driver, and with `EXIT_FENCED` if a newer driver exists. A standalone server outlives drivers.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pyarrow as pa
import pyarrow.flight as flight
import structlog

from statestore.checksums import column_hashes
from statestore.columnar import murmur3, radix, search
from statestore.config import (
    KafkaConfig,
    ObjectsConfig,
    RocksConfig,
    ServerConfig,
    SnapshotConfig,
    TaskSpec,
    UncommittedConfig,
)
from statestore.errors import EXIT_FENCED, Fenced, InvalidConfig, InvalidInput, RollforwardError, Unavailable
from statestore.kafka import messages
from statestore.kafka.reader import Reader
from statestore.listener import RestoreMeter
from statestore.log.batch_log import BatchesLog
from statestore.runtime import allocator, logs
from statestore.runtime.no_pandas import keep_pandas_out
from statestore.runtime.open_files import raise_open_files_limit
from statestore.server import folders, key_filter, protocol, transport
from statestore.server.fencing import require_newest
from statestore.server.snapshotter import Snapshotter
from statestore.server.staging import SCANNED
from statestore.server.task import Task
from statestore.server.write_stream import stage_part
from statestore.snapshots.service import Snapshots
from statestore.store import Isolation

log = structlog.get_logger()
STATES = pa.schema([("state", pa.binary())])
ENTRIES = pa.schema([("key", pa.binary()), ("value", pa.binary())])
_QUERY_ROWS = 5_000
# Shutdown timeouts: first for calls in progress, then for closing the stores. Both usually take less.
_CALLS_END_S = 3.0
_STORES_CLOSE_S = 3.0


class StoreServer(flight.FlightServerBase):  # type: ignore[misc]
    """Serves the tasks that the driver opens on it."""

    def __init__(self, config: ServerConfig) -> None:
        super().__init__(**transport.server_arguments(config.address))
        if not transport.is_remote(config.address):
            Path(config.address).chmod(0o600)
        self._config = config
        self._tasks: dict[str, Task] = {}
        self._restoring: dict[str, RestoreMeter] = {}
        self._open_locks: dict[str, threading.Lock] = {}
        self._reader = Reader(config.kafka)
        self._snapshots = None if config.snapshots is None else Snapshots(config.snapshots)
        threading.Thread(target=self._connect, name="connect", daemon=True).start()
        self._snapshotter: Snapshotter | None = None
        if config.snapshots is not None:
            self._snapshotter = Snapshotter(config.snapshots, lambda: list(self._tasks.values()))
            self._snapshotter.start()

    def _connect(self) -> None:
        """Connect to Kafka and object storage early, so that the first task's recovery does not wait for that."""
        self._reader.connect()
        if self._snapshots is not None:
            self._snapshots.connect()

    def _task(self, command: dict[str, Any]) -> Task:
        """The task that a command names. Its pipeline must match, if given: task names and epochs are not unique."""
        name, pipeline = command["task"], command["pipeline"]
        task = self._tasks.get(name)
        if task is None or pipeline not in ("", task.spec.pipeline):
            raise Unavailable("task is not on this server", task=name, pipeline=pipeline, server=self._config.name)
        return task

    def _task_at_epoch(self, command: dict[str, Any]) -> Task:
        """The task that a request names. Raises unless the request's epoch (fencing number) is the one that opened it.

        Each driver numbers its attempts at a batch from 0, so an older driver could otherwise commit an incomplete
        attempt of a newer one.
        """
        task = self._task(command)
        _require_not_older(task, command)
        if command["epoch"] > task.epoch:
            raise Unavailable("task is still open under an older driver's epoch", task=task.spec.name, epoch=task.epoch)
        return task

    # Flight's entry points. Each translates a `RollforwardError` into a Flight error.

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        command = protocol.loads(descriptor.command)
        try:
            task = self._task_at_epoch(command)
            if command["op"] == "read":
                self._read(task, command, reader, writer)
            elif command["op"] == "scan":
                self._scan(task, command, reader, writer)
            else:
                self._write(task, command, reader, writer)
                allocator.release_after_work()
        except RollforwardError as error:
            raise self._flight_error(error) from error

    def do_action(self, context: Any, action: Any) -> Iterator[bytes]:
        command = protocol.loads(action.body) if action.body is not None and len(action.body) else {}
        try:
            yield protocol.dumps(**self._act(action.type, command))
        except RollforwardError as error:
            raise self._flight_error(error) from error

    def do_get(self, context: Any, ticket: Any) -> Any:
        command = protocol.loads(ticket.ticket)
        return flight.GeneratorStream(ENTRIES, self._stream_entries(command))

    def _stream_entries(self, command: dict[str, Any]) -> Iterator[pa.RecordBatch]:
        """Yield the entries of a task's store that a query asks for, as Arrow batches.

        Flight consumes this after `do_get` has returned, so errors must be converted to Flight errors here.
        """
        try:
            task = self._task(command)
            with task.handling_corruption(in_query=True):
                yield from self._entries(task, command)
        except RollforwardError as error:
            raise self._flight_error(error) from error

    def _flight_error(self, error: RollforwardError) -> flight.FlightServerError:
        # A standalone server goes on serving the newer driver, and only rejects the older driver's call.
        if isinstance(error, Fenced) and self._config.states is None:
            log.warning("fenced", error=str(error))
            threading.Timer(0.2, os._exit, [EXIT_FENCED]).start()
        return protocol.to_flight(error)

    # Request handlers.

    def _read(self, task: Task, command: dict[str, Any], reader: Any, writer: Any) -> None:
        task.await_commit(command["after"])
        task.begin_read()
        writer.begin(STATES)
        already = command["batch"] <= task.committed_batch
        writer.write_metadata(protocol.dumps(already=already, notes=task.notes))
        for chunk in _client_chunks(reader):
            if already:
                continue
            states, token, stream_time_ms = task.read(chunk.data.column(0))
            answer = pa.record_batch([states], schema=STATES)
            writer.write_with_metadata(answer, protocol.dumps(token=token, stream_time_ms=stream_time_ms))

    def _scan(self, task: Task, command: dict[str, Any], reader: Any, writer: Any) -> None:
        ranges = pa.Table.from_batches([chunk.data for chunk in _client_chunks(reader)])
        with task.scan(ranges, token=command["token"], limit=command["limit"]) as scan:
            writer.begin(SCANNED.with_metadata({"is_ordered": str(scan.is_ordered)}))
            for piece in scan:
                writer.write_batch(piece)

    def _write(self, task: Task, command: dict[str, Any], reader: Any, writer: Any) -> None:
        chunks = _client_chunks(reader)
        try:
            is_committed = command["batch"] <= task.committed_batch
            answer = {"rows": 0} if is_committed else stage_part(task, command, chunks)
        finally:
            # Drain the stream. A client that is still sending would see a broken stream instead of the reply or error.
            for _ in chunks:
                pass
        writer.write_metadata(protocol.dumps(already=is_committed, **answer))

    def _act(self, name: str, command: dict[str, Any]) -> dict[str, Any]:
        match name:
            case "open":
                return self._open(command)
            case "close":
                return self._close(command)
            case "commit":
                task = self._task_at_epoch(command)
                fields = {name: command[name] for name in ("batch", "attempt", "plan", "ends")}
                now = task.commit(**fields)
                allocator.release_after_work()
                return {"committed_now": now, "apply_s": task.apply_s}
            case "commit-load":
                return {
                    "load": self._task_at_epoch(command).commit_load(batch=command["batch"], attempt=command["attempt"])
                }
            case "snapshot":
                return self._snapshot(self._task(command))
            case "figures":
                return {"pid": os.getpid(), "tasks": [self._task_metrics(task) for task in list(self._tasks.values())]}
            case "ping":
                # Takes no lock, so that a task that waits for Kafka does not make the server look dead.
                return {"pid": os.getpid()}
            case "describe-folder":
                return folders.describe_folder(self._with_local_folder(protocol.task_from_fields(command["task"])))
            case "verify-folder":
                return folders.verify_folder(
                    self._with_local_folder(protocol.task_from_fields(command["task"])), self._config, command
                )
            case "delete-folder":
                return self._delete(self._with_local_folder(protocol.task_from_fields(command["task"])))
            case "restoring":
                found = [(task, meter.figures()) for task, meter in list(self._restoring.items())]
                return {"restoring": [{"task": task, **figures} for task, figures in found if figures is not None]}
            case _:
                raise InvalidInput("unknown store server action", action=name)

    def _snapshot(self, task: Task) -> dict[str, Any]:
        if self._snapshotter is None:
            raise InvalidConfig(
                "snapshots are turned off", hint="set snapshot_url, or leave it empty to use a local folder"
            )
        return self._snapshotter.take(task)

    def _task_metrics(self, task: Task) -> dict[str, Any]:
        figures = task.figures()
        if self._snapshotter is not None:
            figures["snapshot"] = self._snapshotter.figures(task)
        return figures

    def _open(self, command: dict[str, Any]) -> dict[str, Any]:
        spec = self._with_local_folder(protocol.task_from_fields(command["task"]))
        # Opens of one task are serialized: a driver may retry a request that is still running, or a newer driver may
        # send its own.
        with self._open_locks.setdefault(spec.name, threading.Lock()):
            return self._open_locked(spec, command)

    def _open_locked(self, spec: TaskSpec, command: dict[str, Any]) -> dict[str, Any]:
        old = self._tasks.get(spec.name)
        if old is not None:
            if old.spec.pipeline != spec.pipeline:
                raise InvalidConfig(
                    "store server already hosts a task with this name for another pipeline",
                    task=spec.name,
                    server=self._config.name,
                    pipeline=spec.pipeline,
                    other=old.spec.pipeline,
                    hint="give each pipeline its own store servers; restart this server if the other pipeline was dropped",
                )
            # Epochs are comparable only within one batches topic. They restart when a pipeline is dropped and
            # redeployed.
            if old.spec.store.changelog_topic_id == spec.store.changelog_topic_id:
                self._require_may_reopen(old, spec, command)
            del self._tasks[spec.name]
            old.close()
        config = self._config
        task = Task(
            spec,
            command["epoch"],
            config.kafka,
            config.rocks,
            transactions=config.transactions,
            snapshots=self._snapshots,
            reader=self._reader,
            uncommitted=config.uncommitted,
        )
        meter = self._restoring[spec.name] = RestoreMeter(task=spec.name)
        try:
            opened = task.open(meter)
        finally:
            del self._restoring[spec.name]
        self._tasks[spec.name] = task
        return opened.to_json()

    def _close(self, command: dict[str, Any]) -> dict[str, Any]:
        """Close a task, unless a newer driver than the caller has opened it or it belongs to another pipeline."""
        name = command["task"]
        with self._open_locks.setdefault(name, threading.Lock()):
            task = self._tasks.get(name)
            if task is None or task.spec.pipeline != command["pipeline"] or task.epoch > command["epoch"]:
                return {"closed": False}
            del self._tasks[name]
            task.close()
            return {"closed": True}

    def _delete(self, spec: TaskSpec) -> dict[str, Any]:
        """Delete a dropped task's store. The task may still be open if its driver was killed."""
        with self._open_locks.setdefault(spec.name, threading.Lock()):
            folders.require_dropped(spec, self._config)
            task = self._tasks.get(spec.name)
            if task is not None and task.spec.pipeline == spec.pipeline:
                del self._tasks[spec.name]
                task.close()
            return folders.delete_folder(spec)

    def _require_may_reopen(self, old: Task, spec: TaskSpec, command: dict[str, Any]) -> None:
        """Raise `Fenced` unless the calling driver opened the task itself or is the latest driver.

        This reads the batches topic instead of comparing epochs: they are offsets, so after Kafka was restored the
        latest driver's may be the lower one. Call it before closing the old task, so that a rejected open leaves the
        owner's task running.
        """
        epoch = command["epoch"]
        if epoch != old.epoch:
            require_newest(BatchesLog(self._reader, spec.batches_topic, tasks=spec.tasks), epoch, spec.transactional_id)
        if epoch < old.epoch:
            log.warning(
                "task's previous epoch is no longer in Kafka; reopening it under a lower epoch",
                task=spec.name,
                epoch=epoch,
                lost=old.epoch,
            )

    def _with_local_folder(self, spec: TaskSpec) -> TaskSpec:
        """Return the task's spec with its state directory on this machine, in place of the driver's own path."""
        if self._config.states is None:
            return spec
        return replace(spec, folder=self._config.states / spec.pipeline / spec.name)

    def _entries(self, task: Task, command: dict[str, Any]) -> Iterator[pa.RecordBatch]:
        if task.committed_batch < command.get("at_least", -1):
            raise Unavailable(
                "the store server is behind the last commit", task=task.spec.name, hint="another driver has taken over"
            )
        isolation = Isolation(command["isolation"])
        lower, upper = _unhex(command.get("lower")), _unhex(command.get("upper"))
        if command.get("key") is not None:
            key = bytes.fromhex(command["key"])
            value = task.entry(key, isolation)
            entries = iter([] if value is None else [(key, value)])
        else:
            entries = task.entries(lower, upper, isolation)
        yield from entry_batches(entries)

    def close_tasks(self) -> None:
        """Stop taking snapshots and close every task."""
        if self._snapshotter is not None:
            self._snapshotter.close()
        for task in list(self._tasks.values()):
            task.close()


def _require_not_older(task: Task, command: dict[str, Any]) -> None:
    """Raise `Fenced` if the calling driver is older than the one that opened the task."""
    if command["epoch"] < task.epoch:
        raise Fenced(
            "a newer driver has opened the task", task=task.spec.name, epoch=command["epoch"], newest=task.epoch
        )


def _client_chunks(reader: Any) -> Iterator[Any]:
    """Yield the client's chunks until it ends the stream.

    Returning from the call earlier breaks the client's stream.
    """
    while True:
        try:
            chunk = reader.read_chunk()
        except StopIteration:
            return
        yield chunk


def _unhex(text: str | None) -> bytes | None:
    return None if text is None else bytes.fromhex(text)


def entry_batches(entries: Iterator[tuple[bytes, bytes]]) -> Iterator[pa.RecordBatch]:
    """Group entries into Arrow batches of `ENTRIES`. Yields at least one batch, which may be empty."""
    rows: list[tuple[bytes, bytes]] = []
    for entry in entries:
        rows.append(entry)
        if len(rows) == _QUERY_ROWS:
            yield _entry_batch(rows)
            rows = []
    yield _entry_batch(rows)


def _entry_batch(rows: list[tuple[bytes, bytes]]) -> pa.RecordBatch:
    keys = pa.array([key for key, _ in rows], pa.binary())
    return pa.record_batch([keys, pa.array([value for _, value in rows], pa.binary())], schema=ENTRIES)


def config_from_fields(fields: dict[str, Any]) -> ServerConfig:
    """Build a server's configuration from its JSON object."""
    snapshots = fields.get("snapshots")
    if snapshots is not None:
        snapshots = SnapshotConfig(**{**snapshots, "objects": ObjectsConfig(**snapshots["objects"])})
    return ServerConfig(
        name=fields["name"],
        address=fields["address"],
        kafka=KafkaConfig(**fields["kafka"]),
        rocks=RocksConfig(**fields["rocks"]),
        transactions=fields["transactions"],
        snapshots=snapshots,
        uncommitted=UncommittedConfig(**fields.get("uncommitted", {})),
    )


def serve(config: ServerConfig, until: Callable[[], object] | None = None) -> None:
    """Serve until SIGTERM arrives or `until` returns, then exit the process."""
    keep_pandas_out()
    allocator.trim_periodically()
    raise_open_files_limit()
    # `SimpleQueue.put` is reentrant, so it is safe in a signal handler. Handlers do not run during `server.wait`.
    ended: SimpleQueue[None] = SimpleQueue()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: ended.put(None))
    server = StoreServer(config)

    def end() -> None:
        assert until is not None
        until()
        ended.put(None)

    if until is not None:
        threading.Thread(target=end, daemon=True).start()
    log.info("store server ready", server=config.name, address=config.address, pid=os.getpid())
    ended.get()
    # `shutdown` waits for calls in progress, and one of them may be waiting for a stalled client.
    _run_for(_CALLS_END_S, server.shutdown)
    # A commit holds its task's lock until Kafka replies. A store that stays open is recovered as after a crash.
    _run_for(_STORES_CLOSE_S, server.close_tasks)
    if not transport.is_remote(config.address):
        Path(config.address).unlink(missing_ok=True)
    os._exit(0)


def _run_for(seconds: float, work: Callable[[], object]) -> None:
    """Run `work` in a thread, and wait at most `seconds` for it."""
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(seconds)


def main() -> None:
    """Run a server for a driver. The modules named in argv are imported before the configuration is read from stdin."""
    logs.json_to_stderr()
    for module in sys.argv[1:]:
        import_module(module)
    messages.ready()
    column_hashes.ready()
    murmur3.ready()
    search.ready()
    radix.ready()
    key_filter.ready()
    line = sys.stdin.buffer.readline()
    # No line means that the parent has exited or does not need this server.
    if line:
        serve(config_from_fields(protocol.loads(line)), sys.stdin.buffer.read)
