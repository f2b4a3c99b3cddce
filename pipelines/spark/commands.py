"""Lists the commands that Spark runs during a block of code, such as MERGE and INSERT, whichever API has made them.

A `SparkListener` collects them in the JVM. A job tag shows those of the block's own thread. A thread that the block starts
in Python inherits no tag, so all commands without a job group are listed too: those of streaming queries have one.
"""

import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.resources import files
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from pyspark import SparkContext
from pyspark.sql import SparkSession

from pipelines.spark.java import is_stopped
from pipelines.spark.scala import compiled_instance

_SOURCE = files(__package__).joinpath("commands.java").read_text(encoding="utf-8")
_IGNORED, _SCRIPT = "rollforward-own-write", "rollforward-script"
_TIMEOUT_S = 60
_listeners: WeakKeyDictionary[SparkContext, Any] = WeakKeyDictionary()
_creating = threading.Lock()


class Commands(NamedTuple):
    """Catalyst's plans of the commands that have run during a block.

    own: those of its thread, and of its session.
    of_script: those of a thread that has called `tag_script_thread`, also if they began before it or end later.
    unattributed: those that any other thread may have run for the block.
    without_setting: those of the first and the third kind whose session has lacked the window's setting.
    """

    own: list[Any]
    of_script: list[Any]
    unattributed: list[Any]
    without_setting: list[Any]


class CommandWindow:
    """Collects commands from now on. The same thread must call `close`.

    setting, prefix: the name of a setting that their sessions should have, and how its value begins.
    own_prefix: how that value begins in the block's own session, and in no other block's.
    """

    def __init__(self, session: SparkSession, setting: str = "", prefix: str = "", own_prefix: str = "") -> None:
        self._session, self._tag = session, f"rollforward-call-{uuid.uuid4().hex}"
        self._listener = _listener(session.sparkContext)
        self._window = self._listener.open(self._tag, setting, prefix, own_prefix)
        session.sparkContext.addJobTag(self._tag)

    def close(self) -> Commands | None:
        """The commands that have ended, also with an error; None if Spark has not delivered its events."""
        if is_stopped(self._session):
            return None
        self._session.sparkContext.removeJobTag(self._tag)
        if not self._listener.close(self._window, _TIMEOUT_S):
            return None
        # Py4J ends the iteration of a list with an exception, whose conversion takes PySpark 40 ms.
        return Commands(*(list(self._window.commands(field).toArray()) for field in range(len(Commands._fields))))


def tag_script_thread(session: SparkSession) -> None:
    """From now on, this thread's commands are known not to be those of another thread's block."""
    _listener(session.sparkContext)
    session.sparkContext.addJobTag(_SCRIPT)


@contextmanager
def unlisted(session: SparkSession) -> Iterator[None]:
    """Within the block, no window lists this thread's commands."""
    context = session.sparkContext
    context.addJobTag(_IGNORED)
    try:
        yield
    finally:
        if not is_stopped(session):
            context.removeJobTag(_IGNORED)


def _listener(context: SparkContext) -> Any:
    with _creating:
        if context not in _listeners:
            _listeners[context] = compiled_instance(_SOURCE, "CommandListener", context._jsc.sc(), _IGNORED, _SCRIPT)
        return _listeners[context]
