"""Folders on any file system that Spark can write, through Hadoop's client in the JVM."""

import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from pipelines.spark.errors import JavaError
from pipelines.spark.java import java_causes

# Spark, Hive and Trino ignore names that begin with an underscore.
OWN_FOLDER = "_rollforward"
_PARALLEL_CALLS = 16


class Folder:
    """A folder that need not exist. Names are relative to it. `options` add to the session's Hadoop configuration."""

    def __init__(self, session: SparkSession, path: str, options: Mapping[str, str] | None = None) -> None:
        java: Any = session._jvm
        self._path_class = java.org.apache.hadoop.fs.Path
        self._java = java
        self._gateway: Any = session.sparkContext._gateway
        self.options = dict(options or {})
        extra = self._java.PythonUtils.toScalaMap(self.options)
        given = self._path_class(path)
        self._fs = given.getFileSystem(session._jsparkSession.sessionState().newHadoopConfWithOptions(extra))
        self._root: str = self._fs.makeQualified(given).toString().rstrip("/")

    @property
    def file_system(self) -> Any:
        """Hadoop's `FileSystem`."""
        return self._fs

    def url(self, name: str = "") -> str:
        """The URL of a file or subfolder, with the file system's scheme; the folder's own URL if `name` is empty."""
        return f"{self._root}/{name}" if name else self._root

    def below(self, name: str) -> Folder:
        """A subfolder."""
        folder = copy(self)
        folder._root = self.url(name)
        return folder

    def encoded(self, path: str) -> str:
        """A path or a result of `url` in the percent-encoded form that the logs of sinks hold."""
        return str(self._path_class(path).toUri().toString())

    def decoded(self, uri: str) -> str:
        """The inverse of `encoded`."""
        return str(self._path_class(self._java.java.net.URI(uri)).toString())

    def path(self, name: str) -> Any:
        """Hadoop's `Path` of a file."""
        return self._path_class(self.url(name))

    def exists(self, name: str) -> bool:
        """Whether there is such a file or folder."""
        return bool(self._fs.exists(self.path(name)))

    def is_folder(self, name: str) -> bool:
        """Whether there is a folder of this name."""
        return bool(self._fs.isDirectory(self.path(name)))

    def names(self, folder: str) -> list[str]:
        """The entries of a folder; none if it is missing."""
        if not self.exists(folder):
            return []
        return [status.getPath().getName() for status in self._fs.listStatus(self.path(folder))]

    def many_names(self, folder: str) -> list[str]:
        """Like `names`, in a fixed number of calls to the JVM."""
        # Py4J passes on only arrays of the exact class, and this overload never returns those of a subclass.
        wanted = self._gateway.new_array(self._path_class, 1)
        wanted[0] = self.path(folder)
        try:
            paths = self._java.org.apache.hadoop.fs.FileUtil.stat2Paths(self._fs.listStatus(wanted))
        except JavaError:
            if self.exists(folder):
                raise
            return []
        if not len(paths):
            return []
        # No name has a slash, so none contains the separator.
        separator = f",{paths[0].getParent().toString().rstrip('/')}/"
        listed = self._java.org.apache.commons.lang3.ArrayUtils.toString(paths)
        return f",{listed[1:-1]}".split(separator)[1:]

    def files(self, folder: str) -> Iterator[str]:
        """The files below a folder at any depth, relative to it."""
        if self.exists(folder):
            for status in self._fs.listStatus(self.path(folder)):
                name = status.getPath().getName()
                if status.isDirectory():
                    yield from (f"{name}/{below}" for below in self.files(f"{folder}/{name}"))
                else:
                    yield name

    def status(self, name: str) -> Any:
        """Hadoop's `FileStatus` of a file."""
        return self._fs.getFileStatus(self.path(name))

    def size_and_time(self, name: str) -> tuple[int, int] | None:
        """A file's bytes and its modification time in milliseconds; None if it is missing."""
        if not self.exists(name):
            return None
        status = self.status(name)
        return status.getLen(), status.getModificationTime()

    def read(self, name: str) -> bytes | None:
        """A small file's content; None if it is missing."""
        return self._content(name) if self.exists(name) else None

    def _content(self, name: str) -> bytes:
        with self.stream(name) as stream:
            return bytes(stream.readAllBytes())

    @contextmanager
    def stream(self, name: str) -> Iterator[Any]:
        """Hadoop's `FSDataInputStream` of a file."""
        stream = self._fs.open(self.path(name))
        try:
            yield stream
        finally:
            stream.close()

    def write(self, name: str, content: bytes = b"") -> None:
        """Create or replace a file. A crash can leave part of the content."""
        stream = self._fs.create(self.path(name), True)
        try:
            stream.write(content)
        finally:
            stream.close()

    def try_write(self) -> None:
        """Create an empty hidden file, and delete it, with the folder if that was missing. Raises the file system's error."""
        name, was_there = f".{OWN_FOLDER}-{uuid.uuid4().hex}.tmp", self.exists("")
        self.write(name)
        # A Delta table works in a bucket that allows no deletions.
        with suppress(JavaError):
            self.delete(name)
            if not was_there:
                self._fs.delete(self.path(""), False)

    def upload(self, file: Path, name: str) -> None:
        """Move a local file into the folder. A crash can leave part of the content."""
        self._fs.moveFromLocalFile(self._path_class(f"file:{file}"), self.path(name))

    def download(self, name: str, target: Path) -> None:
        """Copy a file to this machine, unless it has been deleted meanwhile."""
        try:
            self._fs.copyToLocalFile(False, self.path(name), self._path_class(f"file:{target}"), True)
        except JavaError:
            target.unlink(missing_ok=True)
            if self.exists(name):
                raise

    def move(self, source: str, target: str) -> None:
        """Rename a file. Raises `OSError` if the file system declines."""
        path = self.path(target)
        self._fs.mkdirs(path.getParent())
        if not self._fs.rename(self.path(source), path):
            raise OSError(f"cannot rename {self.url(source)} to {self.url(target)}")

    def copy(self, source: str, target: str) -> None:
        """Copy a file within the folder. A crash can leave part of the content."""
        files = self._java.org.apache.hadoop.fs.FileUtil
        files.copy(self._fs, self.path(source), self._fs, self.path(target), False, self._fs.getConf())

    def delete(self, name: str) -> None:
        """Delete a file, or a folder with all that is in it, if it exists."""
        self._fs.delete(self.path(name), True)


def in_parallel[Item, Result](call: Callable[[Item], Result], each_of: Iterable[Item]) -> list[Result]:
    """The results of calls that mostly wait for a file system, in order. No thread outlives this call."""
    with ThreadPoolExecutor(_PARALLEL_CALLS, thread_name_prefix="files") as threads:
        return list(threads.map(call, each_of))


def compressed(session: SparkSession, codec: str, content: bytes) -> bytes:
    """The content as Spark's codec of this name writes it."""
    java: Any = session._jvm
    written = java.java.io.ByteArrayOutputStream()
    found = java.org.apache.spark.io.CompressionCodec.createCodec(session._jsc.sc().conf(), codec)
    stream = found.compressedOutputStream(written)
    stream.write(content)
    stream.close()
    return bytes(written.toByteArray())


def is_checksum_error(error: BaseException) -> bool:
    """Whether a file's content does not match the checksum that Hadoop has stored beside it."""
    return any(cause.getClass().getSimpleName() == "ChecksumException" for cause in java_causes(error))


def hadoop_conf(session: SparkSession) -> Any:
    """Hadoop's `Configuration`, with the session's settings."""
    return session._jsparkSession.sessionState().newHadoopConf()


def glob_escaped(path: str) -> str:
    """The Hadoop glob pattern that matches only this path."""
    return re.sub(r"[][{}*?\\]", r"\\\g<0>", path)
