"""The driver's handle on one store server: a child process, or a server on another machine."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from concurrent.futures import wait
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from pipelines.spark.background import run_in_background
from statestore.errors import Unavailable
from statestore.server.client import StoreClient

LOST = -1
# While waiting for a remote server's response, how often to check whether the server was marked as lost.
_POLL_S = 0.2
Answer = TypeVar("Answer")


@dataclass
class LocalServer:
    """A store server that is a child process of the driver. It exits when its standard input is closed."""

    name: str
    address: str
    client: StoreClient
    process: subprocess.Popen[bytes]

    @property
    def pid(self) -> int | None:
        return self.process.pid

    def exit_code(self, *, wait_s: float = 0.0) -> int | None:
        """The server process's exit code, or None if it is still running after `wait_s` seconds."""
        if wait_s == 0:
            return self.process.poll()
        try:
            return self.process.wait(timeout=wait_s)
        except subprocess.TimeoutExpired:
            return None

    def ask(self, question: Callable[[], Answer]) -> Answer:
        """Make a blocking call to the server. `abandon` interrupts it by killing the process."""
        return question()

    def abandon(self) -> None:
        """Kill the process, even if it is suspended. Pending calls fail."""
        self.process.kill()

    def disconnect(self) -> None:
        """Close the connection and the server's standard input, which makes it exit."""
        self.client.close()
        Path(self.address).unlink(missing_ok=True)
        if self.process.stdin is not None:
            self.process.stdin.close()

    def await_end(self, timeout_s: float) -> None:
        """Wait for the process to exit, and kill it after the timeout."""
        if self.exit_code(wait_s=timeout_s) is None:
            self.process.kill()
            self.process.wait()
        Path(self.address).unlink(missing_ok=True)


@dataclass
class RemoteServer:
    """A store server on another machine, which the driver cannot kill.

    If it keeps working after `abandon`, Kafka fences its transactions.
    """

    address: str
    client: StoreClient
    lost: bool = False

    @property
    def name(self) -> str:
        return self.address

    @property
    def pid(self) -> int | None:
        """Always None: a remote server has no process id on this machine."""
        return None

    def exit_code(self, *, wait_s: float = 0.0) -> int | None:
        """Return the pseudo exit code `LOST` once the remote server has been marked as lost, and None before."""
        return LOST if self.lost else None

    def ask(self, question: Callable[[], Answer]) -> Answer:
        """Make a blocking call to the server. Raises `Unavailable` if `abandon` is called meanwhile.

        A call to a frozen or partitioned machine may never return, so it runs in a thread that can be abandoned. It is
        harmless if the server executes it later: a newer request has either fenced it, or learns that it succeeded.
        """
        answer = run_in_background(f"ask-{self.address}", partial(copy_context().run, question))
        while not wait([answer], timeout=_POLL_S).done:
            if self.lost:
                raise Unavailable("store server is not responding", server=self.address)
        return answer.result()

    def abandon(self) -> None:
        """Mark the server as lost. Pending calls fail."""
        self.lost = True

    def disconnect(self) -> None:
        """Mark the server as lost and close the connection."""
        self.abandon()
        self.client.close()

    def await_end(self, timeout_s: float) -> None:
        """Do nothing: a remote server keeps running."""
