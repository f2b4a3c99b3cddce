"""Creates the Spark context that a script asks for, on the service's master and with the script's code on the workers.

The JVM starts only then, so that it inherits the variables that the script has set or loaded.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from pyspark import SparkConf, SparkContext

from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting import workers
from pipelines.scripts.compiler.session import SCRIPT_OPTIONS, script_conf
from pipelines.scripts.deployment.definition import Packages
from pipelines.scripts.deployment.spark_options import sort_options, submit_options
from pipelines.scripts.deployment.time_zone import TZ, local_zone
from pipelines.scripts.deployment.variables import Secrets, for_workers
from pipelines.spark import jvm
from pipelines.spark.cluster import is_cluster

# A driver's JVM needs our options too.
_APPENDED = "spark.driver.extraJavaOptions"


class ScriptContext:
    """Launches the JVM and configures the Spark context for one script.

    jars: gives the Kafka connector and the jars of the packages.
    archives: gives the script's modules for the workers.
    variables: gives the names of the script's environment variables.
    notice: tells the user what was overridden.
    check: called with the packages before they are downloaded, and then with all jars. It may reject them.
    on_jvm: called with the Py4J gateway before each context is created.
    on_created: called with each new context.
    """

    def __init__(
        self,
        settings: Settings,
        pipeline: str,
        work: Path,
        secrets: Secrets,
        *,
        jars: Callable[[Packages], Sequence[Path]],
        archives: Callable[[], Sequence[Path]],
        variables: Callable[[], Collection[str]],
        notice: Callable[[str], None],
        check: Callable[[Sequence[Path | str]], None] = lambda _packages: None,
        on_jvm: Callable[[Any], None] = lambda _gateway: None,
        on_created: Callable[[SparkContext], None] = lambda _context: None,
    ) -> None:
        self.packages = Packages()
        self._settings, self._pipeline, self._work, self._secrets = settings, pipeline, work, secrets
        self._jars, self._archives, self._notice, self._on_created = jars, archives, notice, on_created
        self._variables, self._on_jvm, self._inherited = variables, on_jvm, dict(os.environ)
        self._check = check
        self._submitted: dict[str, str] = {}

    def launch_jvm(self, options: Mapping[str, str]) -> None:
        """Launch the JVM unless it runs."""
        self._read_submit_args()
        # Not `jvm.launch`: its thread would wait for PySpark's lock, which `getOrCreate` holds in this one.
        SparkContext._ensure_initialized(conf=jvm.spark_conf(self._settings, self._work, {**SCRIPT_OPTIONS, **options}))

    def _read_submit_args(self) -> None:
        self._submitted |= submit_options(os.environ.pop("PYSPARK_SUBMIT_ARGS", ""))

    def conf(self, asked: Mapping[str, str]) -> SparkConf:
        """The Spark configuration for a context that the script creates with these options. Raises `InvalidInput`."""
        self._read_submit_args()
        asked = {**self._submitted, **asked}
        self._secrets.learn(asked)
        service = dict(jvm.spark_conf(self._settings, self._work, SCRIPT_OPTIONS).getAll())
        # A `SparkConf` that is made after the JVM has started includes the service's values.
        service["spark.submit.deployMode"] = "client"
        wanted = sort_options({name: value for name, value in asked.items() if value != service.get(name)}, service)
        for notice in wanted.notices:
            self._notice(notice)
        self.packages = wanted.packages
        self._check(wanted.packages.coordinates)
        jars: list[Path | str] = [*self._jars(wanted.packages), *wanted.jars]
        self._check(jars)
        # Ours is deleted with the driver's other files. Tables must outlive it, as they do with Spark's default.
        options = {"spark.sql.warehouse.dir": str(Path("spark-warehouse").absolute()), **wanted.options}
        if is_cluster(self._settings) and (zone := local_zone()):
            # For the executors' JVMs and their Python workers. Local ones inherit it.
            options.setdefault(f"spark.executorEnv.{TZ}", zone)
        if jvm.JAVA_OPTIONS not in options.get(_APPENDED, jvm.JAVA_OPTIONS):
            options[_APPENDED] = f"{jvm.JAVA_OPTIONS} {options[_APPENDED]}"
        # Only these must be known at launch. Everything on the JVM's command line is visible to other users.
        self.launch_jvm({name: options[name] for name in (_APPENDED, "spark.driver.memory") if name in options})
        java: Any = SparkContext._jvm
        java.System.setProperty("derby.system.home", os.getcwd())
        conf = script_conf(self._settings, self._work, jars, options)
        self._on_jvm(SparkContext._gateway)
        # The JVM's own default is "pyspark-shell". Executors' pods are named after the application.
        named = {**options, **self._settings.spark_conf}.get("spark.app.name")
        return conf.setAppName(named or f"rollforward-{self._pipeline}")

    def created(self, context: SparkContext) -> None:
        """Ship the script's code, files and variables to the workers of a newly created Spark context."""
        variables = for_workers(self._variables(), self._inherited) if is_cluster(self._settings) else None
        workers.ship(context, self._archives(), variables)
        self._on_created(context)
