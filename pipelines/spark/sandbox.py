"""Makes a JVM read the real files, and write only to a scratch folder. A script then runs unchanged on its real paths.

A script can name a file system's class in the builder, in the session, in a table's properties and in a write's options. So
no setting selects the sandbox. Instead, the two methods with which Hadoop creates every file system are replaced, through the Java
agent of Javassist, which Spark includes. If that fails, the script gets no Spark context.

The sandbox hides the entries of a Delta table's log, and of a file sink's, after a pinned version. So the real job keeps
running. `sandbox.java` has the file system.
"""

import os
import re
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path
from zipfile import ZipFile

from pyspark import SparkConf
from pyspark.sql import SparkSession

from pipelines.spark.errors import JavaError
from pipelines.spark.scala import compiled_instance, java_class
from statestore.errors import Unavailable

_SOURCE = files(__package__).joinpath("sandbox.java").read_text(encoding="utf-8")
_PACKAGE = "org.apache.hadoop.fs"
_HOOKS = "SandboxHooks"
_CREATE = """{{
    try {{ return ({package}.{name}) {package}.{hooks}.{name}.apply($1, $2); }}
    catch (java.io.UncheckedIOException error) {{ throw error.getCause(); }}
}}"""
_AGENT = "javassist.util.HotSwapAgent"
# With Spark's own classes in their place, every commit is a write through Hadoop.
_COMMITTERS = (
    "spark.sql.sources.commitProtocolClass",
    "spark.sql.sources.outputCommitterClass",
    "spark.sql.parquet.output.committer.class",
    "spark.sql.streaming.commitProtocolClass",
    "spark.sql.streaming.checkpointFileManagerClass",
)
# Those that send events or commits elsewhere, as a log store on DynamoDB does.
_OUTSIDE = re.compile(r".*(logStore|Listeners).*|spark\.(plugins|eventLog\.|metrics\.|driver\.log\.).*", re.IGNORECASE)
_OPTIONS = {
    # The first two need S3A's own class.
    "spark.hadoop.mapreduce.outputcommitter.factory.class": "org.apache.hadoop.mapreduce.lib.output.FileOutputCommitterFactory",
    "spark.hadoop.delta.enableFastS3AListFrom": "false",
    "spark.ui.enabled": "false",
}
_SESSION_OPTIONS = {
    "spark.databricks.delta.catalog.update.enabled": "false",
    # The other way joins a consumer group.
    "spark.sql.streaming.kafka.useDeprecatedOffsetFetching": "false",
}


class Sandbox:
    """The sandbox of this process's JVM, which was launched after `add_agent`. Raises `Unavailable`.

    scratch: the only real folder that is written. The other two are in it.
    side: has the files and the deletions. A later process with the same folder sees them.
    versions: by the URL of a table or a file sink, its last visible version or batch; -1 for none.
    times: for some others, the time of that version, in ms. The rest are pinned when they are first read.
    shared_pins: where the first process to find such a version leaves it for the others.
    """

    def __init__(
        self, scratch: Path, side: Path, shared_pins: Path, versions: Mapping[str, int], times: Mapping[str, int]
    ) -> None:
        for folder in (side, shared_pins):
            folder.mkdir(parents=True, exist_ok=True)
        try:
            _replace_factories()
        except JavaError as error:
            hint = "let the script start Spark's JVM by creating its session, and use a Java with the module java.instrument"
            reason = str(error.java_exception)
            raise Unavailable("Spark's writes cannot be sent to scratch space", reason=reason, hint=hint) from None
        self._java = compiled_instance(_SOURCE, "Sandbox", str(scratch), str(side), str(shared_pins))
        for url, version in versions.items():
            self._java.pin(url, version)
        for url, time_ms in times.items():
            self._java.pinAtTime(url, time_ms)

    def local_path(self, url: str) -> Path:
        """Where the sandbox has, or would have, the file or folder with this URL."""
        return Path(self._java.localPath(url))

    def take_written(self) -> list[str]:
        """The URLs of the files and folders that were created or renamed since the last call. Some are gone again."""
        return str(self._java.takeWritten()).splitlines()

    def deletions(self) -> list[str]:
        """The real files and folders that this side has deleted, other than within a table."""
        return sorted(map(_location, self._java.deletions().splitlines()))

    def take_changed_input(self, since_ms: int) -> list[str]:
        """Of the real files without a pinned version that were read since the last call, those written after this time."""
        return sorted(map(_location, self._java.takeOpenedAfter(since_ms).splitlines()))

    def hidden_definition(self, url: str) -> str:
        """The last `metaData` action among the commits of a Delta table that its pin hides; empty if they have none."""
        return str(self._java.hiddenDefinition(url))

    def show_deleted_data(self) -> None:
        """From now on, let the files be read that VACUUM has deleted."""
        self._java.showDeletedData()


def local_files(side: Path) -> Path:
    """The folder below which a side's sandbox has this machine's files, each at its absolute path."""
    return side / "files" / "file" / "_"


def add_agent(folder: Path) -> None:
    """Give the JVM that this process will launch the agent that a `Sandbox` needs. Its jar is written into the folder."""
    jar = folder / "agent.jar"
    folder.mkdir(parents=True, exist_ok=True)
    with ZipFile(jar, "w") as archive:
        archive.writestr(
            "META-INF/MANIFEST.MF",
            f"Premain-Class: {_AGENT}\nCan-Redefine-Classes: true\nCan-Retransform-Classes: true\n",
        )
    os.environ["SPARK_SUBMIT_OPTS"] = f'{os.environ.get("SPARK_SUBMIT_OPTS", "")} "-javaagent:{jar}"'


def isolate_context(conf: SparkConf) -> None:
    """Remove what would take a new context's commits or events out of the sandbox."""
    for name, _ in conf.getAll():
        if name in _COMMITTERS or _OUTSIDE.fullmatch(name):
            conf._jconf.remove(name)  # type: ignore[union-attr]
            java_class("java.lang.System").clearProperty(name)
    conf.setAll(list(_OPTIONS.items()))


def isolate_session(session: SparkSession) -> None:
    """The same for a session that is about to write."""
    for name in _COMMITTERS:
        session.conf.unset(name)
    for name, value in _SESSION_OPTIONS.items():
        session.conf.set(name, value)


def _replace_factories() -> None:
    """Make Hadoop ask the fields of a new class for each file system, and forget those that it has."""
    names = ("FileSystem", "AbstractFileSystem")
    pool = java_class("javassist.ClassPool").getDefault()
    hooks = pool.makeClass(f"{_PACKAGE}.{_HOOKS}")
    for name in names:
        hooks.addField(
            java_class("javassist.CtField").make(f"public static java.util.function.BiFunction {name};", hooks)
        )
    hooks.toClass(java_class(f"{_PACKAGE}.Path")._java_lang_class)
    for name in names:
        changed = pool.get(f"{_PACKAGE}.{name}")
        changed.getDeclaredMethod("createFileSystem").setBody(_CREATE.format(package=_PACKAGE, hooks=_HOOKS, name=name))
        java_class(_AGENT).redefine(java_class(f"{_PACKAGE}.{name}")._java_lang_class, changed)
    java_class(f"{_PACKAGE}.FileSystem").closeAll()


def _location(key: str) -> str:
    _, scheme, authority, path = f"{key}/".split("/", 3)
    return f"{scheme}://{'' if scheme == 'file' else authority}/{path}".removesuffix("/")
