"""Starts processes for tests that look for them by their environment."""

import psutil

from infra import process
from infra.process import MARK, ProcessRecord, ProcessSpec


def await_exec(spec: ProcessSpec, record: ProcessRecord, pid: int, program: str) -> None:
    """Wait until a process runs `program`. During `exec`, Linux shows the new name and an empty environment."""
    started = psutil.Process(pid)
    process.await_ready(spec, record, lambda: program in started.name() and MARK in started.environ(), timeout_s=60)


def start_sleep(spec: ProcessSpec) -> ProcessRecord:
    record = process.start(spec)
    await_exec(spec, record, record.pid, "sleep")
    return record
