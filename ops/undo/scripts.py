"""The sessions of the pipelines in one rewind."""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Self

from ops.machine.environment import Progress
from ops.undo.script_process import ScriptProcess
from pipelines.config.settings import Settings
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.plan.key_shape import KeyShape
from pipelines.undo.calls import Question, Session


class Scripts:
    """Has a `Session` for each pipeline. That of the `leader` has the code that will replay, and the others are as deployed."""

    def __init__(self, settings: Settings, registry: Registry, leader: str, on_progress: Progress) -> None:
        self._settings, self._registry, self._leader, self._on_progress = settings, registry, leader, on_progress
        self._stack = ExitStack()
        self._sessions: dict[str, Session] = {}
        self._keys: dict[tuple[object, ...], KeyShape | None] = {}
        # All that it has handed out or used.
        self.processes: list[ScriptProcess] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    def __getitem__(self, pipeline: str) -> Session:
        if pipeline not in self._sessions:
            self.add(self._registry.pipeline(pipeline))
        return self._sessions[pipeline]

    @property
    def leader(self) -> Session:
        """That of the pipeline which the command names."""
        return self[self._leader]

    def add(self, row: PipelineDefinition) -> None:
        """Let the pipeline have this definition. A script runs only once its session is needed."""
        if row.script is not None:
            self.add_script(row)
            return
        # Imported late, because a script's session is in another process.
        from pipelines.undo.session import UndoSession

        self._sessions[row.name] = UndoSession(self._settings, self._registry, row)

    def add_script(self, row: PipelineDefinition, variables: Mapping[str, str] | None = None) -> ScriptProcess:
        """Like `add`, for a script."""
        process = self._sessions[row.name] = self._stack.enter_context(self.other_code(row, variables))
        return process

    def start(self, rows: Iterable[PipelineDefinition]) -> None:
        """Let the scripts of these pipelines begin to run side by side."""
        for row in rows:
            self.add_script(row).start()

    def other_code(self, row: PipelineDefinition, variables: Mapping[str, str] | None = None) -> ScriptProcess:
        """A process for the code of `row`, which the caller ends."""
        self.processes.append(ScriptProcess(self._settings, row, self._on_progress, variables))
        return self.processes[-1]

    def earlier_keys(self, row: PipelineDefinition, query: str, key: tuple[str, ...]) -> KeyShape | None:
        """A query's keys in the code of `row`, which runs once for both checks."""
        assert row.script is not None
        question = row.name, row.script["code"], query, key
        if question not in self._keys:
            with self.other_code(row) as process:
                self._keys[question] = process.describe(query, Question(key=key)).keys
        return self._keys[question]
