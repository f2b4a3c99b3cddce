"""The Spark sessions of the pipelines in one rewind."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Self

from ops.actions.script_process import ScriptProcess
from ops.machine.environment import Progress
from pipelines.config.settings import Settings
from pipelines.metastore.registry import Registry


class Scripts:
    """Has a `ScriptProcess` for each pipeline. That of the `leader` has the code that will replay, and the others are as deployed."""

    def __init__(self, settings: Settings, registry: Registry, leader: ScriptProcess, on_progress: Progress) -> None:
        self._settings, self._registry, self._on_progress = settings, registry, on_progress
        self._stack = ExitStack()
        self.leader = self._stack.enter_context(leader)
        self._processes = {self.leader.row.name: self.leader}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    def __getitem__(self, pipeline: str) -> ScriptProcess:
        if pipeline not in self._processes:
            process = ScriptProcess(self._settings, self._registry.pipeline(pipeline), self._on_progress)
            self._processes[pipeline] = self._stack.enter_context(process)
        return self._processes[pipeline]
