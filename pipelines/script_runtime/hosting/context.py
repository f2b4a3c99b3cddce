"""Creates the Spark context that a script asks for, on the service's master and with the script's code on the workers.

The JVM starts only then, so that it inherits the variables that the script has set or loaded.
"""

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pyspark import SparkConf, SparkContext

from pipelines.config.settings import Settings
from pipelines.script_runtime.hosting import package_modules, service_environment, workers
from pipelines.scripts.deployment.definition import Packages
from pipelines.scripts.deployment.lake_packages import replace_other_builds, require_built_for_spark
from pipelines.scripts.deployment.notices import Notice, ignored
from pipelines.scripts.deployment.spark_options import SparkOptions, sort_options, with_replacements
from pipelines.scripts.deployment.submit_line import (
    AT_LAUNCH,
    FILES,
    JAVA_OPTIONS,
    PACKAGES,
    PY_FILES,
    combined,
    items,
    parse_line,
)
from pipelines.scripts.deployment.time_zone import TZ, local_zone
from pipelines.scripts.deployment.variables import Secrets, for_workers
from pipelines.spark import jvm
from pipelines.spark.cluster import is_cluster
from pipelines.spark.script_session import SCRIPT_OPTIONS, script_conf
from statestore.errors import InvalidInput

_NOT_STORED = "these files are not stored, so the agent's machine needs them at the same paths"


class ScriptContext:
    """Launches the JVM and configures the Spark context for one script.

    jars: gives the Kafka connector and the jars of the packages.
    archives: gives the script's modules for the workers.
    variables: gives the names of the script's environment variables.
    notice: tells the user what was overridden.
    options: the Spark properties of the launch line.
    is_deploy: reject what cannot work. A driver only warns, because an earlier release may have accepted it.
    on_jvm: called once the JVM answers, before each context is created.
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
        options: Mapping[str, str],
        is_deploy: bool = False,
        on_jvm: Callable[[], None] = lambda: None,
        on_created: Callable[[SparkContext], None] = lambda _context: None,
    ) -> None:
        self.packages = Packages()
        self._settings, self._pipeline, self._work, self._secrets = settings, pipeline, work, secrets
        self._jars, self._archives, self._notice, self._on_created = jars, archives, notice, on_created
        self._variables, self._on_jvm, self._inherited = variables, on_jvm, dict(os.environ)
        self._is_deploy = is_deploy
        # The launch line's properties with those of PYSPARK_SUBMIT_ARGS, and the properties files that the latter names.
        self.submitted = dict(options)
        self.files: list[Path] = []
        self._line = options
        # The properties of the line and the code, before any package is replaced.
        self.asked: dict[str, str] = {}
        # Why the launch line's packages could not be resolved before the script ran.
        self.line_error: InvalidInput | None = None
        self._python_jars: list[Path] = []

    @property
    def given_packages(self) -> list[str]:
        """The packages of the launch line, of PYSPARK_SUBMIT_ARGS and of the setting `spark_conf`."""
        return [
            each for given in (self.submitted, self._settings.spark_conf) for each in items(given.get(PACKAGES, ""))
        ]

    def add_line_packages(self) -> None:
        """Make the modules in the launch line's packages importable before the script runs, as spark-submit does."""
        if not self._line.get(PACKAGES):
            return
        try:
            wanted = sort_options(with_replacements(self._line, self._settings.spark_conf, []), {})
            if wanted.packages.coordinates:
                package_modules.add_to_path(package_modules.with_python(self._resolved(wanted)))
        except InvalidInput as error:
            # The code may name their repository. If it does not, `conf` raises this again.
            self.line_error = error

    def _derby_home(self) -> Path:
        """Where Hive's embedded metastore has its database."""
        return Path.cwd()

    def launch_jvm(self, options: Mapping[str, str]) -> None:
        """Launch the JVM unless it runs."""
        self._read_submit_args()
        # Only these must be known at launch. Everything on the JVM's command line is visible to other users.
        options = _with_our_flags(
            {name: value for name, value in {**self.submitted, **options}.items() if name in AT_LAUNCH}
        )
        conf = jvm.spark_conf(self._settings, self._work, {**SCRIPT_OPTIONS, **options})
        service_environment.pass_to_jvm()
        # Not `jvm.launch`: its thread would wait for PySpark's lock, which `getOrCreate` holds in this one.
        SparkContext._ensure_initialized(conf=conf)

    def _read_submit_args(self) -> None:
        line = parse_line(os.environ.pop("PYSPARK_SUBMIT_ARGS", ""), Path())
        if self._is_deploy:
            line.require_valid()
        for notice in (*line.notices, *(f"PYSPARK_SUBMIT_ARGS: {error}" for error in line.errors)):
            self._notice(notice)
        self.submitted = combined(line.options, self.submitted)
        self.files += line.files

    def conf(self, asked: Mapping[str, str]) -> SparkConf:
        """The Spark configuration for a context that the script creates with these options. Raises `InvalidInput`."""
        self._read_submit_args()
        asked = self.asked = combined(self.submitted, asked)
        self._secrets.learn(asked)
        service = dict(jvm.spark_conf(self._settings, self._work, SCRIPT_OPTIONS).getAll())
        # A `SparkConf` that is made after the JVM has started includes the service's values.
        service["spark.submit.deployMode"] = "client"
        asked = {name: value for name, value in asked.items() if value != service.get(name)}
        replaced: list[str] = []
        for preferred in (self._line, self.submitted, self._settings.spark_conf):
            asked = with_replacements(asked, preferred, replaced)
        wanted = sort_options(asked, service)
        resolved = self._resolved(wanted)
        self.packages, self.line_error = wanted.packages, None
        self._python_jars = package_modules.with_python(resolved)
        package_modules.add_to_path(self._python_jars)
        for notice in (*replaced, *wanted.notices, *self._other_notices(wanted)):
            self._notice(notice)
        # Ours is deleted with the driver's other files. Tables must outlive it, as they do with Spark's default.
        options = {"spark.sql.warehouse.dir": str(Path("spark-warehouse").absolute()), **wanted.options}
        if is_cluster(self._settings) and (zone := local_zone()):
            # For the executors' JVMs and their Python workers. Local ones inherit it.
            options.setdefault(f"spark.executorEnv.{TZ}", zone)
        if is_cluster(self._settings) and options.get(PY_FILES):
            # spark-submit does this, so that executors fetch them.
            options[FILES] = ",".join(items(options.get(FILES, "")) + items(options[PY_FILES]))
        options = _with_our_flags(options)
        self.launch_jvm(options)
        jvm.set_property("derby.system.home", str(self._derby_home()))
        conf = script_conf(self._settings, self._work, [*resolved, *wanted.jars], options)
        self._on_jvm()
        # The JVM's own default is "pyspark-shell". Executors' pods are named after the application.
        named = {**options, **self._settings.spark_conf}.get("spark.app.name")
        return conf.setAppName(named or f"rollforward-{self._pipeline}")

    def _resolved(self, wanted: SparkOptions) -> Sequence[Path]:
        """The jars of the packages, and the service's. Builds for another Spark are replaced in `wanted`."""
        if not self._is_deploy:
            with suppress(InvalidInput):
                replace_other_builds(wanted)
            return self._jars(wanted.packages)
        replace_other_builds(wanted)
        downloaded = self._jars(wanted.packages)
        if replace_other_builds(wanted, downloaded):
            downloaded = self._jars(wanted.packages)
        require_built_for_spark(downloaded)
        return downloaded

    def _other_notices(self, wanted: SparkOptions) -> Iterator[str]:
        for name, value in self._settings.spark_conf.items():
            if wanted.options.get(name, value) != value:
                yield ignored(name, "the setting spark_conf has another value")
        if self._is_deploy and self._settings.agent:
            lists = (wanted.options.get(name, "") for name in (FILES, PY_FILES, "spark.archives"))
            for file in (*wanted.jars, *items(",".join(lists))):
                if "://" not in file.removeprefix("file://"):
                    yield Notice(f"{_NOT_STORED}: {file}", _NOT_STORED, file)

    def created(self, context: SparkContext) -> None:
        """Ship the script's code, files and variables to the workers of a newly created Spark context."""
        variables = for_workers(self._variables(), self._inherited) if is_cluster(self._settings) else None
        jars = package_modules.copies_for_workers(self._python_jars, self._work / "packages")
        workers.ship(context, [*self._archives(), *jars], variables)
        self._on_created(context)


def _with_our_flags(options: dict[str, str]) -> dict[str, str]:
    """A driver's JVM needs our Java options as well as the script's."""
    if jvm.JAVA_OPTIONS in options.get(JAVA_OPTIONS, jvm.JAVA_OPTIONS):
        return options
    return {**options, JAVA_OPTIONS: f"{jvm.JAVA_OPTIONS} {options[JAVA_OPTIONS]}"}
