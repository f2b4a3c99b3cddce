"""Runs the scripts that a rewind needs, once for all its checks and changes, and checks its revert."""

from contextlib import ExitStack
from dataclasses import replace
from typing import Self

from ops.machine.environment import Progress
from ops.scripts.stored_request import require_same_files
from ops.undo.neighbours import require_neighbours_unchanged
from ops.undo.plan import Request, RewindPlan
from ops.undo.planner import downstream_rows, plan_rewind, require_known
from ops.undo.revert import RevertPlan, hinting_at_columns, plan_revert
from ops.undo.scripts import Scripts
from pipelines.config.settings import Settings
from pipelines.host.child import Child
from pipelines.metastore.registry import PipelineDefinition, Registry
from pipelines.scripts.deployment import stored_code
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.lineage import downstream_readers, records_of, restorable_outputs
from pipelines.scripts.deployment.shared_variables import deployed_variables
from pipelines.undo.queries import queries_of
from statestore.errors import RollforwardError
from statestore.runtime.clock import Deadline
from statestore.runtime.limits import Limits

# A script sees its tables' columns and its files only when it runs, so it runs again for a later confirmation.
_CURRENT_S = 600.0


class Checks:
    """For one `request` on the definition `row`. `stored` is the plan of its unfinished rewind, if it has one.

    precedes_prompt: they may serve the confirmation too, while `is_current`.
    revert: the one that is still to be done, if there is one.
    """

    def __init__(
        self,
        settings: Settings,
        registry: Registry,
        row: PipelineDefinition,
        request: Request,
        on_progress: Progress,
        stored: RewindPlan | None = None,
        *,
        precedes_prompt: bool = False,
    ) -> None:
        self._precedes_prompt = precedes_prompt
        self._settings, self._registry, self._on_progress = settings, registry, on_progress
        self._row, self._request, self._stored = row, request, stored
        self._definitions, self._current = registry.pipelines(), Deadline(_CURRENT_S)
        self._stack = ExitStack()
        self.scripts = self._stack.enter_context(Scripts(settings, registry, row.name, on_progress))
        self.revert: RevertPlan | None = None
        self._inputs: dict[str, object] = {}

    def __enter__(self) -> Self:
        with ExitStack() as on_error:
            on_error.push(self)
            likely = self._likely_downstream()
            if self._precedes_prompt:
                rows = (self._row, *likely)
                self._inputs = {row.name: _inputs_of(self._settings, self._registry, row) for row in rows}
            # Before its first start, a script may create a table that the next one needs.
            if all(self._registry.driver(row.name) is not None for row in (self._row, *likely)):
                self.scripts.start(likely[: round(2 * Limits().cores())])
            self.scripts.add(self._row)
            if self._request.reverts and (self._stored is None or self._stored.awaits_revert(self._row)):
                self.revert = self._checked_revert()
            on_error.pop_all()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """End the scripts' processes."""
        self._stack.close()

    @property
    def is_current(self) -> bool:
        """Whether the scripts have run a short while ago, and would find the same definitions and inputs now."""
        if self._current.has_passed or self._registry.pipelines() != self._definitions:
            return False
        names = {self._row.name, *(each.row.name for each in self.scripts.processes)}
        now = {name: _inputs_of(self._settings, self._registry, self._registry.pipeline(name)) for name in names}
        return all(inputs is not None and inputs == self._inputs.get(name) for name, inputs in now.items())

    def downstream(self, request: Request) -> list[PipelineDefinition]:
        """The other pipelines that the rewind has to stop."""
        return downstream_rows(self._settings, self._registry, self.scripts, request)

    def plan(self, request: Request) -> RewindPlan:
        """Run all checks. Raises the first reason against the rewind."""
        if self.revert is not None and self.revert.script is not None:
            require_same_files(self._row, self.revert.script[0])
        return plan_rewind(self._settings, self._registry, self.scripts, request, self.revert, self._on_progress)

    @property
    def skipped(self) -> list[str]:
        """A note for each call that a script was kept from. The notices of a revert have those of its own check."""
        reverted = () if self.revert is None or self.revert.after is None else (self.revert.row, self.revert.after)
        others = (each for each in self.scripts.processes if each.row not in reverted)
        return list(dict.fromkeys(f"Notice: {notice}." for each in others for notice in each.skipped))

    @property
    def remains(self) -> tuple[str, ...]:
        """After `close`, what the scripts have written and what could not be taken back."""
        of_processes = (left for each in self.scripts.processes for left in each.remains)
        return tuple(dict.fromkeys((*(self.revert.remains if self.revert else ()), *of_processes)))

    def _likely_downstream(self) -> list[PipelineDefinition]:
        """The pipelines that stream from the leader's tables under the same names, and so on down."""
        row, request, rows = self._row, self._request, self._definitions
        if not request.downstream or self._stored is not None:
            return []
        named = (each for each in records_of(row) if each.name in request.queries or not request.queries)
        readers = downstream_readers(rows, (table for each in named for table in restorable_outputs(each)))
        names = list(dict.fromkeys(each.pipeline for each in readers if each.pipeline != row.name))
        return [self._registry.pipeline(name) for name in names]

    def _checked_revert(self) -> RevertPlan:
        settings, registry, row, request = self._settings, self._registry, self._row, self._request
        self._on_progress(row.name, "checking the earlier code")
        inspected: list[tuple[Child, ExitStack]] = []

        def keep(child: Child, stack: ExitStack) -> None:
            inspected.append((child, self._stack.enter_context(stack)))

        with hinting_at_columns(row, request.before_revision):
            revert = plan_revert(
                settings,
                registry,
                row.name,
                before=request.before_revision,
                # The rewind discards undelivered rows, so they need not be computable again.
                keeps_undelivered=True,
                allow_differences=request.allow_differences,
                # With `queries`, the deployed code runs next, and may need a lock that the earlier code holds.
                keep=None if request.queries else keep,
            )
        if revert.after is None:
            return revert
        if revert.script is None:
            self.scripts.add(revert.after)
        else:
            process = self.scripts.add_script(revert.after, revert.script[1].variables)
            for child, stack in inspected:
                process.take_over(child, stack)
        if not request.queries:
            return revert
        require_known(request, queries_of(settings, registry, revert.after))
        self._on_progress(row.name, "comparing the other queries in both versions")
        notices = require_neighbours_unchanged(revert, request.queries, self.scripts)
        return replace(revert, notices=(*revert.notices, *notices))


def _inputs_of(settings: Settings, registry: Registry, row: PipelineDefinition) -> object:
    """A script's variables and data files. None if only another run of it can show its inputs."""
    if row.script is None:
        return ()
    script = Script.from_json(row.script)
    # These joins include rows that the script builds, from anywhere.
    if any(each.verdict is not None and each.verdict.listings for each in script.queries):
        return None
    try:
        files = stored_code.load(settings, registry, row.name, script.code).data_files.values()
        return deployed_variables(settings, row.name, script), [each.is_file() and each.read_bytes() for each in files]
    except RollforwardError, OSError:
        # Its run reports that.
        return None
