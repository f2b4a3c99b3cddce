"""Configures the driver's JVM, and launches it concurrently with the driver's imports.

Both take seconds, so this module imports as little as possible.
"""

import atexit
import logging
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from subprocess import Popen
from types import SimpleNamespace

import psutil
import structlog
from pyspark import SparkConf, SparkContext, java_gateway

from pipelines.config.names import SPARK_SOCKETS, socket_folder, spark_socket_folder
from pipelines.config.settings import Settings
from pipelines.host.child_environment import remove_foreign_spark
from pipelines.host.processes import remove_left
from pipelines.spark import kubernetes, s3a
from pipelines.spark.background import run_in_background
from pipelines.spark.job_queue import write_pools
from statestore.errors import Unavailable
from statestore.runtime.clock import Deadline

log = structlog.get_logger()
# Planning runs once per batch, but decoding and hashing run per record. With the default thresholds, the optimizing
# compiler spends more CPU on planning code at startup than the first minutes of work take. With thresholds ten times
# higher, startup took 30 to 40 percent less CPU, and the per-record loops are still compiled.
JIT = (
    "-XX:Tier4InvocationThreshold=50000 -XX:Tier4MinInvocationThreshold=6000 "
    "-XX:Tier4CompileThreshold=150000 -XX:Tier4BackEdgeThreshold=400000"
)
# The parallel collector takes a fifth less CPU than the default one. The young generation starts small and grows with the
# work. The native heap is trimmed every ten seconds, as in `allocator.py`: some Java 17 and 21 builds have that option only
# as an experimental one, and Spark makes older builds ignore it. jstat's counters are a third of an idle JVM's CPU time.
JAVA_OPTIONS = (
    "-XX:+UseParallelGC -XX:NewSize=32m -XX:+UnlockExperimentalVMOptions -XX:TrimNativeHeapInterval=10000 "
    "-XX:-UsePerfData"
)
# Spark parses SQL recursively. The default stack of 1 MiB overflows at about 200 levels, and a plan may have 320.
STACK = "-Xss8m"
# Required in every session that runs the engine's jobs, for SQL and for scripts.
JOB_OPTIONS = {
    # Coalescing shuffle partitions would send a key's rows to a different task than its hash selects.
    "spark.sql.adaptive.enabled": "false",
    # These checksums detect a retried stage that computes different rows, but a batch is always retried as a whole.
    # Spark computes them if either option is on.
    "spark.sql.shuffle.orderIndependentChecksum.enabled": "false",
    "spark.sql.shuffle.orderIndependentChecksum.enableFullRetryOnMismatch": "false",
}
SQL_OPTIONS = {
    **JOB_OPTIONS,
    # Division by zero and bad casts give NULL, as in ksqlDB; integers cast to big-endian bytes.
    "spark.sql.ansi.enabled": "false",
    # A map that is given a key twice keeps the last value, as in ksqlDB.
    "spark.sql.mapKeyDedupPolicy": "LAST_WIN",
    # The analyser resolves nested lambdas one level per pass, and each division of doubles in a chain is one.
    "spark.sql.analyzer.maxIterations": "1000",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.execution.arrow.maxRecordsPerBatch": "20000",
    # With a byte limit, Spark sums the size of all vectors after every row, which took a fifth of the profile. Jobs
    # with large rows set a limit while they run (`job.py`).
    "spark.sql.execution.arrow.maxBytesPerBatch": "2147483647",
}
# How long `end` waits for a launch in progress, and then for the JVM to exit.
_END_S = 5.0
_SOCKET_PATH_MAX = 107
# The length of Spark's socket name (`/.`, a UUID and `.sock`), plus a margin.
_SOCKET_NAME = 44
_POOLS = "pools.xml"
_MAIN = "org.apache.spark.deploy.SparkSubmit"
# A process has one JVM, which PySpark keeps in a class variable.
_launching = threading.Lock()
_launched: Future[None] | None = None
_ended = False
_jit = JIT


def spark_conf(settings: Settings, work: Path, session: Mapping[str, str] = SQL_OPTIONS) -> SparkConf:
    """Build the Spark configuration for the driver's JVM.

    Also creates `work` for Spark's files, and sets the environment variables that Spark reads.
    """
    (work / "tmp").mkdir(parents=True, exist_ok=True, mode=0o700)
    if not (work / _POOLS).exists():
        write_pools(work / _POOLS)
    _keep_launch_files_in(work / "tmp")
    remove_foreign_spark(os.environ)
    # Without this Spark starts the first `python3` on the path, which knows none of our packages.
    os.environ["PYSPARK_PYTHON"] = os.environ["PYSPARK_DRIVER_PYTHON"] = sys.executable
    if settings.java_home is not None:
        os.environ["JAVA_HOME"] = str(settings.java_home)
    os.environ["SPARK_LOCAL_IP"] = settings.spark_driver_host
    kubernetes.remove_exited_executors(settings)
    return SparkConf().setMaster(settings.spark_master).setAll(list(_options(settings, work, session).items()))


def _keep_launch_files_in(folder: Path) -> None:
    """Make PySpark receive the JVM's port and secret in `folder`. A driver killed meanwhile would leave them in TMPDIR.

    PySpark has no option for this, and `tempfile.tempdir` would also move the files of a user's script.
    """

    def mkdtemp() -> str:
        return tempfile.mkdtemp(dir=folder if folder.is_dir() else None)

    vars(java_gateway)["tempfile"] = SimpleNamespace(mkdtemp=mkdtemp, mkstemp=tempfile.mkstemp)


def launch(settings: Settings, work: Path, session: Mapping[str, str] = SQL_OPTIONS) -> Future[None]:
    """Launch this process's JVM in the background, unless that was done already. The next session uses it.

    The returned future completes when the JVM answers, or raises the launch's error; a failed launch is not retried.
    Raises `Unavailable` if the process is shutting down.
    """
    global _launched
    with _launching:
        if _ended:
            raise Unavailable("cannot launch the JVM because the driver is shutting down")
        if _launched is None:
            conf = spark_conf(settings, work, session)
            _launched = run_in_background("jvm-launch", lambda: SparkContext._ensure_initialized(conf=conf))
        return _launched


def launched_process() -> Popen[bytes]:
    """The process of the JVM, which must have been launched."""
    return SparkContext._gateway.proc  # type: ignore[union-attr, no-any-return]


def ping() -> None:
    """Block until the JVM answers a call."""
    SparkContext._jvm.System.nanoTime()  # type: ignore[union-attr]


def set_property(name: str, value: str) -> None:
    """Set a system property of the running JVM."""
    SparkContext._jvm.System.setProperty(name, value)  # type: ignore[union-attr]


def end() -> None:
    """Kill this process's JVM and Spark's workers, and prevent further launches.

    They hold no state, and a suspended one would outlive this process. A JVM that is still starting is killed too, so
    that its launcher removes its temporary folder.
    """
    global _ended
    with _launching:
        _ended = True
    _silence_lost_connections()
    deadline = Deadline(_END_S)
    while True:
        ours = psutil.Process().children()
        jvms = [child for child in ours if _is_jvm(child)]
        for process in [*jvms, *(worker for each in jvms for worker in _descendants(each))]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        if _launched is None or _launched.done() or deadline.has_passed:
            psutil.wait_procs(jvms, timeout=_END_S)
            return
        wait([_launched], timeout=0.1)


def _silence_lost_connections() -> None:
    """Suppress the tracebacks that two background threads print when killing the JVM closes their connections.

    One is PySpark's accumulator server, whose orderly shutdown would take up to a second. The other is py4j's, which
    tells the JVM about collected objects and logs to the root logger as well as to its own.
    """
    logging.getLogger("py4j").setLevel(logging.CRITICAL)
    logging.getLogger().addFilter(lambda record: Path(record.pathname).parent.name != "py4j")
    server = getattr(SparkContext._active_spark_context, "_accumulatorServer", None)
    if server is not None:
        server.handle_error = lambda _request, _address: None


def _is_jvm(process: psutil.Process) -> bool:
    """Whether the process is Spark's JVM, or the spark-submit script that becomes it."""
    with suppress(psutil.NoSuchProcess):
        return any(part == _MAIN or part.endswith("/spark-submit") for part in process.cmdline())
    return False


def _descendants(process: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        return list(process.children(recursive=True))
    return []


def remove_files(work: Path) -> None:
    """Remove this process's Spark files after its session has ended."""
    for folder in (work, spark_socket_folder()):
        shutil.rmtree(folder, ignore_errors=True)


def discard(work: Path) -> None:
    """Kill the JVM of a child process that is about to exit, and remove its files."""
    end()
    remove_files(work)


def use_quick_compiler() -> None:
    """Call this before the launch of a JVM that lives for a minute and plans more than it computes.

    Without the optimizing compiler, it needs a third less CPU time to its first row.
    """
    global _jit
    _jit = "-XX:TieredStopAtLevel=1 -XX:ReservedCodeCacheSize=128m"


def driver_host(settings: Settings) -> str:
    """The driver's address as Spark wants it: one of IPv6 is in brackets."""
    host = settings.spark_driver_host
    return f"[{host.strip('[]')}]" if ":" in host else host


def _options(settings: Settings, work: Path, session: Mapping[str, str] = SQL_OPTIONS) -> dict[str, str]:
    options = {
        "spark.driver.extraJavaOptions": JAVA_OPTIONS,
        # These go into defaultJavaOptions, so that `spark_conf` can set extraJavaOptions without losing them.
        "spark.driver.defaultJavaOptions": f"{_jit} {STACK} {_shared_classes(settings)}",
        "spark.driver.memory": settings.spark_driver_memory,
        "spark.driver.host": driver_host(settings),
        "spark.driver.bindAddress": driver_host(settings),
        # A full GC of the small live heap takes 0.1 s. The first one needs extra memory, so with the default of 30
        # minutes the process reached its final size only after hours.
        "spark.cleaner.periodicGC.interval": "5min",
        "spark.ui.enabled": str(settings.spark_ui).lower(),
        "spark.ui.showConsoleProgress": "false",
        "spark.log.level": "ERROR",
        "spark.speculation": "false",
        "spark.task.maxFailures": "1",
        "spark.scheduler.mode": "FAIR",
        "spark.scheduler.allocation.file": f"file:{(work / _POOLS).absolute()}",
        # Checksums of shuffle files serve only to diagnose a failed fetch.
        "spark.shuffle.checksum.enabled": "false",
        "spark.sql.warehouse.dir": str(work / "warehouse"),
        "spark.local.dir": str(work / "tmp"),
        "spark.python.worker.reuse": "true",
        "spark.python.daemon.module": "pipelines.engine.worker_daemon",
        # Spark SQL sets this for its workers. Set it for all, because only workers with the same environment share a
        # daemon.
        "spark.executorEnv.SPARK_SIMPLIFIED_TRACEBACK": "1",
        # The daemon is started with `python -m` in the driver's working directory, which may hold another `pipelines`.
        "spark.executorEnv.PYTHONSAFEPATH": "1",
        "spark.shuffle.compress": "false",
        **s3a.options(settings),
        **session,
        **(_worker_sockets() if settings.spark_master.startswith("local") else {}),
        **kubernetes.options(settings, session),
        **settings.spark_conf,
    }
    # Keep Java's and Derby's temporary files in `work`, even if the user overrides the options, so that they are
    # deleted with it however the JVM exits.
    options["spark.driver.defaultJavaOptions"] += f" -Dderby.system.home={work} -Djava.io.tmpdir={work / 'tmp'}"
    return options


def _worker_sockets() -> dict[str, str]:
    """Makes the JVM talk to its Python workers over unix sockets, in a private folder of this process.

    Over TCP a task's first bytes wait 40 ms for a delayed acknowledgement. Folders of processes that were killed are
    removed here. Workers on other machines keep TCP, and so do those of a process whose TMPDIR is too long for a socket.
    """
    remove_left(socket_folder(), SPARK_SOCKETS)
    folder = spark_socket_folder()
    if len(os.fsencode(folder)) + _SOCKET_NAME > _SOCKET_PATH_MAX:
        log.info("TMPDIR is too long for a Unix socket; Python workers use TCP, which is slower", folder=str(folder))
        return {}
    folder.mkdir(mode=0o700, exist_ok=True)
    # For processes other than drivers, which exit without running atexit hooks.
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return {"spark.python.unix.domain.socket.enabled": "true", "spark.python.unix.domain.socket.dir": str(folder)}


def _shared_classes(settings: Settings) -> str:
    """JVM options that use the class archive. If the file is missing, the JVM ignores them."""
    if settings.class_archive is None:
        return ""
    return f"-XX:SharedArchiveFile={settings.class_archive} -Xshare:auto -Xlog:cds=off -Xlog:cds+dynamic=off"
