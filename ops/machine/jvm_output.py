"""Passes a child's output on to stderr, without secrets and the lines that Java and Spark print at every start."""

import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pipelines.config.secrets import Secrets
from pipelines.host.child import Child

_START_UP = re.compile(
    rb"WARNING: Using incubator modules: "
    rb"|WARNING: package sun\.security\.action not in java\.base"
    rb"|Using Spark's default log4j profile: "
    rb"|Setting (default|Spark) log level to "
    rb"|To adjust logging level use sc\.setLogLevel"
    rb"|\S+ \S+ WARN NativeCodeLoader: "
)
# A process that the script has left running may keep the pipe open.
_DRAIN_S = 5.0


@contextmanager
def filtered_child(
    entry: str,
    arguments: Sequence[object],
    environment: Mapping[str, str],
    *,
    variables: Mapping[str, str] | None = None,
    directory: Path | None = None,
    descriptors: Sequence[int] = (),
) -> Iterator[Child]:
    """A `Child` whose output lacks the secrets of its environment, and of the `variables` that it sets itself."""
    secrets = Secrets()
    secrets.learn_environment({**environment, **(variables or {})})
    with (
        filtered_stderr(secrets.masked) as output,
        Child(entry, arguments, environment, output=output, directory=directory, descriptors=descriptors) as child,
    ):
        yield child


@contextmanager
def filtered_stderr(masked: Callable[[str], str] = str) -> Iterator[int]:
    """Yield a file descriptor for a child process's output, which is copied to stderr without Java's and Spark's
    startup lines. Each line passes through `masked`.
    """
    reading, writing = os.pipe()
    copying = threading.Thread(target=_copy, args=(reading, masked), daemon=True, name="script-output")
    copying.start()
    try:
        yield writing
    finally:
        os.close(writing)
        copying.join(_DRAIN_S)


def _copy(descriptor: int, masked: Callable[[str], str]) -> None:
    with open(descriptor, "rb") as lines:
        for line in lines:
            if not _START_UP.match(line):
                # Keep reading if stderr is closed, or the script would block.
                with suppress(OSError), open(2, "wb", closefd=False) as stderr:
                    stderr.write(os.fsencode(masked(os.fsdecode(line))))
