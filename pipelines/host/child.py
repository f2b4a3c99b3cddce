"""The protocol of every child process that runs Spark for its parent. A script takes its process over, so each run needs one.

    parent                           child
    Child(entry, arguments)  ──────► worker = Entry(*arguments)
    result()                 ◄────── worker.run()
    call(name, *arguments)   ◄─────► worker.name(*arguments)
    close()                  ◄────── worker.close(), and the process exits

Messages are pickled through a socket, since arguments may be secrets. A `RollforwardError` is raised again in the parent,
and any other error ends the child. It also closes when its parent dies, even in the middle of a call. It has a process
session of its own, so that Ctrl-C reaches only the parent, and cannot interrupt what the child has to clean up.
"""

import os
import pkgutil
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from multiprocessing.connection import Connection, Pipe
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn, Self

from statestore.errors import RollforwardError
from statestore.runtime import logs
from statestore.runtime.clock import Deadline
from statestore.runtime.imports import permanent_imports

# Not `-m`, because a script takes over the module `__main__`.
_MAIN = f"from {__name__} import main; main()"
_POLL_S = 0.2
# How long a child may take to remove what its script has created.
_CLOSE_S = 120.0
_TERMINATED = 128 + signal.SIGTERM

Progress = Callable[[str, str], None]


class _Kind(Enum):
    PROGRESS = auto()
    RESULT = auto()
    ERROR = auto()
    CLOSED = auto()


class ChildEnded(Exception):
    """The child has ended without a result. Its output has the cause."""

    def __init__(self, exit_code: int) -> None:
        super().__init__(exit_code)
        self.exit_code = exit_code
        self.was_terminated = exit_code == _TERMINATED


class Worker:
    """The child's side. Its constructor must return soon, and leave the work to `run`."""

    def run(self) -> object:
        """The work that the child was started for."""
        raise NotImplementedError

    def close(self) -> object:
        """Clean up, and return the parent's `report`. It runs once, in another thread than a call that is under way."""
        return None

    def masked(self, text: str) -> str:
        """A traceback without the secrets that only this process knows."""
        return text


class Child:
    """The parent's side. `entry` names a `Worker` as `module:Class`, so that the parent need not import Spark.

    output: the file descriptor for what the child prints; by default this process's stdout and stderr.
    descriptors: further ones that the child inherits.
    """

    def __init__(
        self,
        entry: str,
        arguments: Sequence[object],
        environment: Mapping[str, str],
        *,
        output: int | None = None,
        directory: Path | None = None,
        descriptors: Sequence[int] = (),
    ) -> None:
        self.report: Any = None
        self._connection, its_end = Pipe()
        with its_end:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _MAIN, entry, str(its_end.fileno())],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                pass_fds=(its_end.fileno(), *descriptors),
                env=environment,
                cwd=directory,
                start_new_session=True,
            )
        self._send(tuple(arguments))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def result(
        self, on_progress: Progress = lambda _step, _detail: None, is_cancelled: Callable[[], bool] = lambda: False
    ) -> Any:
        """Wait for the result of the worker's `run`. Raises its `RollforwardError`, or `ChildEnded`."""
        while (message := self._receive(is_cancelled)) is not None:
            kind, content = message
            if kind is _Kind.RESULT:
                return content
            if kind is _Kind.ERROR:
                raise content
            if kind is _Kind.PROGRESS:
                on_progress(*content)
        self.close()
        raise ChildEnded(self._process.returncode)

    def call(self, name: str, *arguments: object) -> Any:
        """After `result`, call a method of the worker, or of one of its attributes. Raises like `result`."""
        self.begin(name, *arguments)
        return self.result()

    def begin(self, name: str, *arguments: object) -> None:
        """Like `call`, but return at once. `result` then waits for the answer."""
        self._send((name, arguments))

    def close(self) -> None:
        """Let the child clean up, and end it with all that it has started. This can be repeated."""
        assert self._process.stdin is not None
        if self._process.stdin.closed:
            return
        deadline = Deadline(_CLOSE_S)
        try:
            self._process.stdin.close()
            while self._receive(lambda: deadline.has_passed) is not None:
                pass
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(deadline.left_s)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._connection.close()

    def _send(self, message: object) -> None:
        # The missing reply reports a child that has ended.
        with suppress(OSError):
            self._connection.send(message)

    def _receive(self, is_cancelled: Callable[[], bool]) -> tuple[_Kind, Any] | None:
        """The next message; None if none will come."""
        try:
            # A process that the script has forked may keep the socket open.
            while not self._connection.poll(_POLL_S):
                if is_cancelled() or (self._process.poll() is not None and not self._connection.poll()):
                    return None
            kind, content = self._connection.recv()
        except EOFError, OSError:
            return None
        if kind is _Kind.CLOSED:
            self.report = content
            return None
        return kind, content


class _Parent:
    """The child's end of the socket."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self.connection = Connection(descriptor)
        self._sending, self._closing = threading.Lock(), threading.Lock()

    def send(self, kind: _Kind, content: object) -> None:
        # The parent may have been killed.
        with self._sending, suppress(OSError):
            self.connection.send((kind, content))

    def calls(self) -> Iterator[tuple[str, Sequence[object]]]:
        with suppress(EOFError, OSError):
            while True:
                yield self.connection.recv()

    def answer(self, method: Callable[..., object], arguments: Sequence[object]) -> None:
        try:
            kind, content = _Kind.RESULT, method(*arguments)
        except RollforwardError as error:
            kind, content = _Kind.ERROR, error
        # The clean-up may have changed the outcome.
        if not self._closing.locked():
            self.send(kind, content)

    def end(self, worker: Worker, exit_code: int = 0, error: str = "") -> None:
        """Have another thread close the worker and exit. Only the first call counts."""
        if self._closing.acquire(blocking=False):
            threading.Thread(target=self._exit, args=(worker, exit_code, error), name="close").start()

    def _exit(self, worker: Worker, exit_code: int, error: str) -> NoReturn:
        try:
            logs.write_text(worker.masked(error))
            self.send(_Kind.CLOSED, worker.close())
            sys.stdout.flush()
        except Exception:
            logs.write_text(worker.masked(traceback.format_exc()))
        finally:
            # A script's threads must not keep the process.
            os._exit(exit_code)


_parent: _Parent | None = None


def report_progress(step: str, detail: str) -> None:
    """In a child, call the `on_progress` with which its parent waits."""
    assert _parent is not None
    _parent.send(_Kind.PROGRESS, (step, detail))


def main() -> None:
    """Entry point of a child. All other code reads an empty stdin, since its end tells this one to close."""
    global _parent
    entry, descriptor = sys.argv[1:]
    parent = _parent = _Parent(int(descriptor))
    stdin = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    with permanent_imports():
        try:
            arguments = parent.connection.recv()
        except EOFError:
            return
        worker_class = pkgutil.resolve_name(entry)
    worker: Worker = worker_class(*arguments)

    def end_with_parent() -> None:
        os.read(stdin, 1)
        parent.end(worker)

    threading.Thread(target=end_with_parent, daemon=True, name="parent").start()
    signal.signal(signal.SIGTERM, lambda *_: parent.end(worker, _TERMINATED))
    # A script may fork processes, and terminate them.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    try:
        parent.answer(worker.run, ())
        for name, arguments in parent.calls():
            parent.answer(attrgetter(name)(worker), arguments)
    except BaseException:
        parent.end(worker, 1, traceback.format_exc())
    # Python would begin to shut down.
    threading.Event().wait()
