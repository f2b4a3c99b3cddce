"""A driver's store servers: keeps every task open on one of them, and sends them the driver's requests.

The servers are either the driver's own processes (`local_servers.py`), which get the tasks round-robin, or a shared pool
(`pool.py`, `placement.py`). When a server is lost, its tasks are reopened at once, even while the pipeline is idle: on
its replacement, or on the rest of the pool. That fences them in Kafka, so a server that was only paused can do no harm.

Without a pool, the tasks of a light stage begin in the driver's own process (`embedded.py`). The server processes start
when the first stage needs them.

A request about a stage goes once to each server that has some of its tasks, to all of them in parallel.
"""

import itertools
import time
from collections.abc import Callable, Container, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Any

import structlog

from pipelines.config.settings import Settings
from pipelines.driver.servers import placement
from pipelines.driver.servers.assignments import Assignment, Assignments
from pipelines.driver.servers.embedded import EmbeddedServer, may_block_database
from pipelines.driver.servers.handle import RemoteServer, Server, in_parallel
from pipelines.driver.servers.local_servers import LocalServers
from pipelines.driver.servers.pool import ServerPool
from pipelines.driver.servers.rebalancer import Rebalancer
from pipelines.driver.servers.recovery_reports import RecoveryReports
from pipelines.driver.servers.server_forks import servers_log
from pipelines.driver.servers.standbys import Standbys
from pipelines.spark.background import run_in_background, warm_up_in_background
from statestore.config import KafkaConfig, RocksConfig, SnapshotConfig, TaskSpec, UncommittedConfig
from statestore.errors import EXIT_FENCED, Fault, Fenced, RollforwardError, Unavailable
from statestore.failpoints import reach
from statestore.kafka.producer import TransactionalProducer
from statestore.objects.open import modules_of
from statestore.recovery.rates import core_share_of
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
_OPEN_ATTEMPTS = 8
_OBSERVE_S = 5.0
_CLOSE_S = 10.0
_MIN_CLOSE_S = 0.1
# At shutdown, how long to wait for a thread that is opening tasks.
_LOCK_TIMEOUT_S = 1.0


@dataclass(frozen=True)
class ServerStatus:
    """The status of one server: whether it responds, its tasks' metrics, and the progress of its restores from 0 to 1."""

    number: int
    answers: bool
    tasks: list[dict[str, Any]]
    restored: dict[str, float]


class StoreServers:
    """All store servers of one driver. Thread-safe: a lock serializes starting servers and opening tasks."""

    def __init__(
        self,
        pipeline: str,
        count: int,
        states: Path,
        kafka: KafkaConfig,
        *,
        transactions: bool,
        log_file: Path,
        snapshots: SnapshotConfig | None = None,
        answer_timeout_s: float = 20.0,
        addresses: tuple[str, ...] = (),
        uncommitted: UncommittedConfig | None = None,
        rocks: RocksConfig | None = None,
        memory_bytes: int | None = None,
        silent_s: float = 5.0,
        rejoin_s: float = 30.0,
        standby_replicas: int = 0,
        may_embed: bool = False,
        on_lost: Callable[[str], None] = lambda _address: None,
        on_opened: Callable[[str, dict[str, Any]], None] = lambda _cause, _opened: None,
    ) -> None:
        """Use the pool of store servers at `addresses`, or if there are none, `count` local server processes.

        Spark workers that wait for a lost server of the pool get no error, so `on_lost` has to cancel their jobs.
        `may_embed` lets stages keep their tasks in this process.
        """
        self.pipeline = pipeline
        self.may_embed = may_embed and not addresses
        self.recoveries = RecoveryReports()
        self._embedded: EmbeddedServer | None = None
        self._needs_processes = False
        # The stages whose move has had to wait.
        self._put_off: set[str] = set()
        self._on_opened = on_opened
        config = {
            "kafka": asdict(kafka),
            "uncommitted": asdict(uncommitted or UncommittedConfig()),
            "rocks": asdict(rocks or RocksConfig()),
            "transactions": transactions,
            "snapshots": None if snapshots is None else asdict(snapshots),
            "memory_bytes": memory_bytes,
            "core_share": core_share_of(count),
        }
        # One of the two has no servers.
        self._local = LocalServers(
            pipeline,
            0 if addresses else count,
            states,
            config,
            log_file=log_file,
            modules=() if snapshots is None else modules_of(snapshots.objects),
            answer_timeout_s=answer_timeout_s,
        )
        self._pool = ServerPool(pipeline, addresses, silent_s=silent_s, busy_s=answer_timeout_s, on_lost=on_lost)
        self._assignments = Assignments()
        self._workers = ThreadPoolExecutor(max_workers=16, thread_name_prefix="store-servers")
        self._standbys = Standbys(self._pool, self._assignments, standby_replicas)
        self._rebalancer = Rebalancer(
            self._pool,
            self._assignments,
            self._standbys,
            rejoin_s=rejoin_s,
            # Its own threads, so that the recovery from a failure never waits for a snapshot.
            workers=ThreadPoolExecutor(max_workers=16, thread_name_prefix="moves"),
            on_opened=on_opened,
        )
        # The number of the local server of each task, by name.
        self._local_numbers: dict[str, int] = {}
        self._replacing: Future[None] | None = None
        self._closing = False
        self._lock = RLock()

    @classmethod
    def of(cls, pipeline: str, settings: Settings, **callbacks: Callable[..., None]) -> StoreServers:
        """The store servers that these settings give a pipeline's driver. `callbacks` are `on_lost` and `on_opened`."""
        return cls(
            pipeline,
            settings.store_servers,
            settings.states,
            settings.kafka_config(),
            transactions=settings.transactions,
            log_file=servers_log(settings, pipeline),
            snapshots=settings.snapshot_config(),
            uncommitted=settings.uncommitted_config(),
            rocks=settings.rocks_config(),
            answer_timeout_s=settings.answer_timeout_s,
            addresses=tuple(settings.store_server_addresses),
            memory_bytes=settings.store_server_memory_bytes,
            silent_s=settings.store_server_timeout_s,
            rejoin_s=settings.store_server_rejoin_s,
            standby_replicas=settings.standby_replicas,
            may_embed=settings.tasks_in_driver
            and settings.small_batch_records > 0
            and not may_block_database(settings),
            **callbacks,
        )

    @property
    def _servers(self) -> list[Server | None]:
        """Every server by its number. The embedded one is the last."""
        return [*self._local.servers, *self._pool.servers, self._embedded]

    @property
    def _embedded_number(self) -> int:
        return len(self._servers) - 1

    @property
    def _uses_processes(self) -> bool:
        return self._needs_processes or not self.may_embed

    @property
    def _in_use(self) -> dict[int, Server | None]:
        """The servers that should be running, by number."""
        *others, embedded = self._servers
        in_use = dict(enumerate(others)) if self._uses_processes else {}
        return in_use | {len(others): embedded} if self._assigned_to(len(others)) else in_use

    # Keeping tasks open.

    def launch(self, *, expects_tasks: bool = True) -> None:
        """Start the local servers' fork server, or start pinging the pool, so that opening tasks need not wait."""
        if expects_tasks:
            self._local.launch()
        self._pool.launch()

    def start_early(self, *, embedded: bool = False) -> None:
        """Start the local servers or the `embedded` one, so that they connect to Kafka while the driver takes ownership."""
        with self._lock:
            if not self._closing and embedded:
                self._embedded = self._embedded or self._local.embed()
            elif not self._closing and not any(self._local.servers):
                self._start_processes()

    def _start_processes(self) -> None:
        self._needs_processes = True
        self._local.refresh()

    def sweep(self) -> None:
        """Remove sockets that killed drivers of this pipeline have left behind."""
        self._local.sweep()

    def assign(self, specs: list[TaskSpec], epoch: int, *, embedded: bool = False) -> None:
        """Add one stage's tasks, to the `embedded` server or to the others. Other stages may be running meanwhile.

        `ensure` opens the tasks later, with `epoch`, the number that fences older drivers.
        """
        with self._lock:
            for spec in specs:
                # A query that starts again stays on the servers that hold its folders.
                if (before := self._assignments.get(spec.name)) is not None:
                    server = before.server
                elif embedded:
                    server = self._embedded_number
                else:
                    server = None if self._pool.addresses else self._local_number(spec)
                self._assignments.put(Assignment(spec, epoch, server))

    def _local_number(self, spec: TaskSpec) -> int:
        self._needs_processes = True
        return self._local_numbers.setdefault(spec.name, len(self._local_numbers) % len(self._local.servers))

    def download_early(self, specs: list[TaskSpec], batches_topic_id: str) -> None:
        """Start downloading the snapshots of a stage's lost stores, on the servers that would get its tasks."""
        if self._pool.addresses:
            self._pool.await_verdicts()
            placed = placement.place(specs, self._pool.usable(), {}, self._pool.stored())
            numbers = {spec: self._pool.addresses.index(placed[spec.name]) for spec in specs}
        else:
            with self._lock:
                if self._closing or all(spec.folder.exists() for spec in specs):
                    return
                self._start_processes()
                numbers = {spec: self._local_number(spec) for spec in specs}
        for spec, number in numbers.items():
            if (server := self._servers[number]) is not None:
                download = partial(server.client.download, spec, batches_topic_id)
                warm_up_in_background(f"download of {spec.name}", download)

    def ensure(self, cause: str, *, only: str | None = None) -> None:
        """Start any missing servers and open every task that is not running, or only those of the stage `only`.

        Raises `Fenced` if a server has seen a newer driver. Tasks' own errors, such as `Unrecoverable`, propagate.
        """
        for attempt in range(1, _OPEN_ATTEMPTS + 1):
            self._pool.await_verdicts()
            try:
                with self._lock:
                    self._open_tasks(cause, only)
                return
            except Unavailable as error:
                # A server may die during recovery, or Kafka may be unavailable for a while.
                log.warning("could not open all tasks", pipeline=self.pipeline, attempt=attempt, error=str(error))
                if attempt == _OPEN_ATTEMPTS or self._closing:
                    raise
                time.sleep(min(5.0, 0.1 * 2**attempt))

    def _open_tasks(self, cause: str, only: str | None) -> None:
        if self._closing:
            raise Unavailable("store servers are shutting down", pipeline=self.pipeline)
        if self._uses_processes:
            self._local.refresh()
        self._refresh_embedded()
        if self._pool.addresses:
            self._place()
        running = {(task["task"], task["epoch"]) for task in self.task_metrics(only) if task["state"] == "running"}
        closed = [task for task in self._assignments.all(only) if (task.spec.name, task.epoch) not in running]
        opening = [self._workers.submit(self._open, task, cause) for task in closed]
        for error in [future.exception() for future in opening]:
            if error is not None:
                raise error

    def _refresh_embedded(self) -> None:
        """Start the embedded server if it has tasks, and stop it if it has none."""
        if self._assigned_to(self._embedded_number):
            self._embedded = self._embedded or self._local.embed()
        elif (unused := self._embedded) is not None:
            self._embedded = None
            unused.close(_CLOSE_S)

    def _place(self) -> None:
        """Choose a server of the pool for every task that has none, or whose server is lost."""
        usable = self._pool.usable()
        addresses = self._pool.addresses
        stored: placement.Stored | None = None
        for tasks in self._assignments.by_stage().values():
            current = {task.spec.name: home.address for task in tasks if (home := self._home(task)) is not None}
            for task in tasks if self._standbys.replicas else ():
                if task.opened_on is not None and not self._is_open(task):
                    # A restarted server may have lost its disk. It gets the task back if it still has the store.
                    current.pop(task.spec.name, None)
            if len(current) == len(tasks):
                continue
            stored = self._pool.stored() if stored is None else stored
            placed = placement.place([task.spec for task in tasks], usable, current, stored)
            for task in [task for task in tasks if task.spec.name not in current]:
                name = task.spec.name
                self._assignments.swap(task, replace(task, server=addresses.index(placed[name])))
                if task.server not in (None, addresses.index(placed[name])):
                    log.warning(
                        "moving task to another store server", pipeline=self.pipeline, task=name, to=placed[name]
                    )

    def _open(self, task: Assignment, cause: str) -> None:
        server = self._home(task)
        if server is None:
            raise Unavailable("store server is not running", fault=Fault.UNREACHABLE.value, task=task.spec.name)
        opened = server.ask(partial(server.client.open_task, task.spec, task.epoch))
        if self._assignments.swap(task, replace(task, opened_on=server)):
            self._on_opened(cause, opened)

    def _home(self, task: Assignment) -> Server | None:
        """The server that the task is assigned to; None if it has none, or that server is gone."""
        server = None if task.server is None else self._servers[task.server]
        return server if server is not None and server.exit_code() is None else None

    def _is_open(self, task: Assignment) -> bool:
        """Whether this driver has opened the task on its present server.

        Only then may it be used: a server that was lost can still hold an outdated version under the same epoch.
        """
        return task.opened_on is not None and task.opened_on is self._home(task)

    def is_embedded(self, query: str) -> bool:
        """Whether the tasks of the stage `query` are in this process."""
        return any(task.server == self._embedded_number for task in self._assignments.all(query))

    def move_to_processes(self, query: str, cause: str) -> None:
        """Move a stage's embedded tasks to server processes, for good. The caller must have no batch staged.

        This is a close and an open, as after a server's death. While a task's snapshot is in progress, nothing moves.
        """
        with self.pinned(query), self._lock:
            if self._closing or self._embedded is None or not self.is_embedded(query):
                return
            self._start_processes()
            reach("leave.servers-started")
            tasks = self._assignments.all(query)
            if not self._embedded.close_tasks([task.spec.name for task in tasks]):
                if query not in self._put_off:
                    self._put_off.add(query)
                    log.info("tasks stay in the driver until their snapshots are uploaded", query=query, cause=cause)
                return
            for task in tasks:
                self._assignments.put(replace(task, server=self._local_number(task.spec), opened_on=None))
            log.info("moving tasks from the driver to store servers", pipeline=self.pipeline, query=query, cause=cause)
            reach("leave.closed")
        self.ensure(cause, only=query)
        reach("leave.opened")

    def kill_unresponsive(self) -> None:
        """Ping the local servers, and kill those that do not respond. A pool is watched by its own threads."""
        self._local.kill_unresponsive()

    def replace_dead(self) -> None:
        """Reopen the tasks of lost servers, rebalance the pool and keep the standbys, all in the background.

        Raises the error of a replacement that has failed since the last call.
        """
        if self._replacing is None and self._needs_replacement():
            self._replacing = run_in_background("store server replacement", partial(self.ensure, "a store server died"))
        if self._replacing is not None and self._replacing.done():
            done = self._replacing
            self._replacing = None
            done.result()
        if self._pool.addresses:
            self._rebalancer.poll()
            self._standbys.poll(self._rebalancer.moving)
            self._report_settling()

    def _report_settling(self) -> None:
        """Tell the pool's servers whether a rolling update may stop the next one."""
        # Read first, so that the verdict does not cover a server that appears meanwhile.
        instances = [server.instance for server in self._pool.answering()]
        if tasks := self._assignments.all():
            is_settled = all(map(self._is_open, tasks)) and self._rebalancer.is_balanced and self._standbys.are_ready()
            self._pool.settled_on = instances if is_settled else []

    def _needs_replacement(self) -> bool:
        """Whether a local server has died or lost a task, or some task has not been reopened since its server was lost.

        The latter lasts if a query has replaced the server, because it reopens only its own tasks.
        """
        if (embedded := self._embedded) is not None and embedded.has_lost_tasks():
            return True
        tasks = self._assignments.all()
        return self._local.has_dead() or any(task.opened_on is not None and not self._is_open(task) for task in tasks)

    # The requests of a batch.

    def pinned(self, query: str) -> RLock:
        """Keep the tasks of the stage `query` where they are during the block, unless their server is lost."""
        return self._assignments.pinned(query)

    def sockets(self, query: str) -> tuple[str, ...]:
        """The address of each task's server, by task number. Raises `Unavailable` if a task is not open."""
        tasks = sorted(self._assignments.all(query), key=lambda task: task.spec.number)
        return tuple(self._server(task).address for task in tasks)

    def _server(self, task: Assignment) -> Server:
        if task.opened_on is None:
            raise Unavailable("task is not open", task=task.spec.name)
        if not self._is_open(task):
            raise Unavailable("store server has exited", task=task.spec.name, server=task.opened_on.name)
        return task.opened_on

    def _by_server(self, tasks: Iterable[Assignment]) -> dict[Server, list[Assignment]]:
        """Group the tasks that are open by their server."""
        groups: dict[Server, list[Assignment]] = {}
        for task in tasks:
            if task.opened_on is not None and self._is_open(task):
                groups.setdefault(task.opened_on, []).append(task)
        return groups

    def at[Answer](self, address: str, work: Callable[[], Answer]) -> Answer:
        """Run `work`, which calls the server at this address. Raises `Unavailable` as soon as that server is lost."""
        for server in self._servers:
            if server is not None and server.address == address:
                return server.ask(work)
        raise Unavailable("store server is not running", fault=Fault.UNREACHABLE.value, server=address)

    def commit(
        self,
        query: str,
        attempts: Mapping[str, int],
        *,
        batch: int,
        plan: str,
        ends: Mapping[str, int],
        on_committed: Callable[[dict[str, dict[str, Any]]], None],
    ) -> None:
        """Have tasks of the stage `query` commit a batch. `attempts` has the staged attempt of each, by task name.

        `on_committed` gets each server's replies, by task. When all servers have answered, this raises `Fenced` if a
        task was fenced, and else any other error, such as `Unavailable` for a server that is gone.
        """

        def commit_on(server: Server, tasks: list[Assignment]) -> None:
            staged = {task.spec.name: attempts[task.spec.name] for task in tasks}
            fields: dict[str, Any] = {"epoch": tasks[0].epoch, "batch": batch, "plan": plan, "ends": ends}
            try:
                replies = server.ask(partial(server.client.commit_tasks, staged, **fields))
            except Unavailable:
                if server.exit_code(wait_s=0.5) == EXIT_FENCED:
                    raise Fenced("a store server was fenced by a newer driver", server=server.name) from None
                raise
            on_committed(replies)

        with self.pinned(query):
            groups: dict[Server, list[Assignment]] = {}
            for task in self._assignments.all(query):
                if task.spec.name in attempts:
                    groups.setdefault(self._server(task), []).append(task)
            in_parallel([partial(commit_on, server, tasks) for server, tasks in groups.items()])

    def commit_jointly(
        self, query: str, attempts: Mapping[str, int], producer: TransactionalProducer, **fields: Any
    ) -> dict[str, dict[str, Any]]:
        """Do as `commit` for a stage that `is_embedded`, in one transaction of `producer`. Returns the replies."""
        assert self._embedded is not None
        epoch = self._assignments.all(query)[0].epoch
        return self._embedded.client.commit_jointly(producer, attempts, epoch=epoch, **fields)

    def task_metrics(self, query: str | None) -> list[dict[str, Any]]:
        """The metrics of the open tasks of the stage `query`, or of all stages."""

        def metrics_on(server: Server, tasks: list[Assignment]) -> list[dict[str, Any]]:
            return _only(tasks, server.ask(partial(server.client.task_metrics, query)))

        groups = self._by_server(self._assignments.all(query))
        found = in_parallel([partial(metrics_on, server, tasks) for server, tasks in groups.items()])
        return list(itertools.chain.from_iterable(found))

    # Snapshots and monitoring.

    def snapshot(self) -> list[dict[str, Any]]:
        """Snapshot every task that has committed a batch. Failures are logged and left out of the result."""
        waiting = {task: self._workers.submit(self._snapshot, task) for task in self._assignments.all()}
        taken = []
        for task, future in waiting.items():
            try:
                taken.append(future.result())
            except RollforwardError as error:
                if not self._has_committed_nothing(task.spec):
                    log.warning(
                        "could not take a snapshot", pipeline=self.pipeline, task=task.spec.name, error=str(error)
                    )
        return taken

    def hold_copies(self, names: Container[str]) -> None:
        """Have the tasks with these names copy their stores locally, all at once."""
        in_parallel(
            [partial(self._act, "hold-copy", task) for task in self._assignments.all() if task.spec.name in names]
        )

    def upload_copies(self, names: Container[str]) -> None:
        """Make snapshots of the held copies. Each server uploads one at a time, which leaves its other cores to batches."""

        def upload(tasks: list[Assignment]) -> None:
            for task in tasks:
                self._act("upload-copy", task)

        groups = self._by_server(task for task in self._assignments.all() if task.spec.name in names)
        # In daemon threads, so that the driver can exit while object storage hangs.
        uploads = [run_in_background("upload of snapshots", partial(upload, tasks)) for tasks in groups.values()]
        for each in wait(uploads).done:
            each.result()

    def _act(self, action: str, task: Assignment) -> None:
        server = self._server(task)
        server.ask(partial(server.client.act, action, task=task.spec.name, epoch=task.epoch))

    def _has_committed_nothing(self, spec: TaskSpec) -> bool:
        """Whether the task is running and has never committed a batch, which is normal for a sink's task."""
        found = self.task_metrics(spec.query)
        return any((each["task"], each["state"], each["batch"]) == (spec.name, "running", -1) for each in found)

    def _snapshot(self, task: Assignment) -> dict[str, Any]:
        server = self._server(task)
        return server.ask(partial(server.client.snapshot, task.spec.name))

    def observe(self) -> list[ServerStatus]:
        """The current status of every server, for monitoring. One that times out is reported as not responding."""
        return in_parallel([partial(self._status_of, number, server) for number, server in self._in_use.items()])

    def _status_of(self, number: int, server: Server | None) -> ServerStatus:
        if server is None or server.exit_code() is not None:
            return ServerStatus(number, False, [], {})
        try:
            found = server.client.query_status("figures", timeout_s=_OBSERVE_S, wait_s=_OBSERVE_S / 2)["tasks"]
            restored = {one["task"]: one["percent"] / 100 for one in server.client.restoring()}
        except RollforwardError:
            return ServerStatus(number, False, [], {})
        return ServerStatus(number, True, _only(self._assigned_to(number), found), restored)

    def _assigned_to(self, number: int) -> list[Assignment]:
        return [task for task in self._assignments.all() if task.server == number]

    def standbys(self, number: int | None = None) -> list[dict[str, Any]]:
        """The state and lag of the standbys of all tasks, or of the tasks that the server of this number owns."""
        tasks = self._assignments.all() if number is None else self._assigned_to(number)
        return [standby for task in tasks for standby in self._standbys.describe(task)]

    def describe(self, *, restoring: bool = False) -> list[dict[str, Any]]:
        """Each server's address and tasks, so that a reader can find a task.

        With `restoring`, also its restore progress and its estimate of a recovery.
        """
        servers = {number: server for number, server in self._in_use.items() if server is not None}
        progress = in_parallel(
            [partial(self.recoveries.of, server) for server in servers.values()] if restoring else []
        )
        return [
            {
                "name": server.name,
                "pid": server.pid,
                "socket": server.address,
                "tasks": sorted(task.spec.name for task in self._assigned_to(number)),
                "restoring": [],
                **(progress[at] if restoring else {}),
                "standbys": self.standbys(number),
            }
            for at, (number, server) in enumerate(servers.items())
        ]

    def close(self, timeout_s: float = _CLOSE_S) -> None:
        """Stop the local servers, and kill those that take longer than `timeout_s`.

        The servers of a pool close this driver's tasks and keep running.
        """
        deadline = Deadline(timeout_s)
        self._closing = True
        # A thread that is opening tasks may hold the lock for long. Any server that it starts exits with this process.
        held = self._lock.acquire(timeout=min(timeout_s, _LOCK_TIMEOUT_S))
        try:
            released = [
                self._workers.submit(server.release, task.spec, task.epoch)
                for server, tasks in self._by_server(self._assignments.all()).items()
                for task in tasks
                if isinstance(server, RemoteServer)
            ]
            released += [
                self._workers.submit(server.release, task.spec, task.epoch)
                for task in self._assignments.all()
                for server in self._standbys.servers_of(task)
                if server.exit_code() is None
            ]
            wait(released, timeout=max(_MIN_CLOSE_S, deadline.left_s))
            self._pool.close()
            if self._embedded is not None:
                self._embedded.close(max(_MIN_CLOSE_S, deadline.left_s))
            self._local.close(max(_MIN_CLOSE_S, deadline.left_s))
        finally:
            if held:
                self._lock.release()
        self._workers.shutdown(wait=False)


def _only(tasks: list[Assignment], metrics: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Keep the metrics of these tasks. A server of a pool may also report tasks that moved away while it was lost."""
    names = {task.spec.name for task in tasks}
    return [each for each in metrics if each["task"] in names]
