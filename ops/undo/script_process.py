"""Gives a command the session of a stored script, in a child process, since a script takes its process over."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Self, cast

from ops.machine.environment import Progress, driver_environment, with_jars, with_spark
from ops.machine.jvm_output import filtered_child
from pipelines.config.settings import Settings
from pipelines.host.child import Child, ChildEnded
from pipelines.metastore.registry import PipelineDefinition
from pipelines.undo.calls import Check, Description, Findings, Question, Step
from statestore.errors import Unavailable

_WORKER = "pipelines.script_runtime.undo_process:UndoWorker"


class ScriptProcess:
    """The `Session` of the script of `row`, which runs up to its first wait, and starts none of its queries.

    The process begins with `start` or with the first call. It ends with the `with` block, or when this process dies.
    `variables` are for code that is not deployed yet, whose saved ones may be outdated.
    `skipped` has notices of the calls that the script was kept from. Once the process has ended, `remains` has what it has
    written and what could not be taken back.
    """

    def __init__(
        self,
        settings: Settings,
        row: PipelineDefinition,
        on_progress: Progress,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self.row = row
        self.skipped: list[str] = []
        self.remains: list[str] = []
        self._variables = variables
        self._settings = settings
        self._on_progress = on_progress
        self._stack = ExitStack()
        self._child: Child | None = None
        self._has_run = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()
        if self._child is not None and self._child.report is not None:
            self.remains = self._child.report

    def start(self) -> Child:
        """Let the script begin to run, and return at once."""
        if self._child is None:
            settings = self._with_jars()
            self._on_progress(self.row.name, "starting the script's Spark session")
            arguments = self.row, settings, self._variables
            self._child = self._stack.enter_context(filtered_child(_WORKER, arguments, driver_environment(settings)))
        return self._child

    def take_over(self, inspection: Child, stack: ExitStack) -> None:
        """Use the process that has just inspected this code, if it still has all queries. The `stack` ends that process."""
        with stack:
            if self._call(inspection, "begin_undo", self.row, self._with_jars()):
                self._child, self._stack, self._has_run = inspection, stack.pop_all(), True

    def describe(self, query: str, question: Question) -> Description:
        """See `Session`."""
        return cast("Description", self._call(self.start(), "session.describe", query, question))

    def check(self, query: str, check: Check) -> Findings:
        """See `Session`."""
        return cast("Findings", self._call(self.start(), "session.check", query, check))

    def restore[Result](self, query: str, step: Step[Result]) -> Result:
        """See `Session`."""
        return cast("Result", self._call(self.start(), "session.restore", query, step))

    def _with_jars(self) -> Settings:
        return with_jars(with_spark(self._settings, self._on_progress), self.row)

    def _call(self, child: Child, name: str, *arguments: object) -> Any:
        try:
            if child is self._child and not self._has_run:
                self.skipped, self._has_run = child.result(), True
            return child.call(name, *arguments)
        except ChildEnded as ended:
            hint = "its output is above, or in the agent's log; repeat the command"
            message = "the script's process ended without a result"
            raise Unavailable(message, exit_code=ended.exit_code, hint=hint) from None
