"""Runs a preview on this machine, one pipeline after the other.

    1 reach     both sides run the script up to its first wait, side by side
    2 prepare   the deployed revision builds each query's checkpoint
    3 replay    both run the queries
    4 export    both save the rows of the files in which they differ

After a difference, the deployed revision runs once more, to show what it leaves undefined.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ops.actions.replace import require_replaceable
from ops.scripts.deploy import Inspecting, checked_changes, prepare_inspection
from ops.scripts.preview_space import Space
from ops.scripts.stored_request import changed_files
from pipelines.compare.preview.case import Member, QueryRun, Reached, Replayed, Task
from pipelines.compare.preview.report import Report, Side, Trial, judge
from pipelines.compare.verdict import DIFFERENT
from pipelines.config.settings import Settings
from pipelines.host.child import Child
from pipelines.host.processes import own_agent
from pipelines.metastore.registry import Registry
from pipelines.scripts.deployment import stored_code, variables
from pipelines.scripts.deployment.definition import Request, Script
from pipelines.scripts.deployment.shared_variables import deployed_variables
from pipelines.spark.root_cause import record_of
from statestore.errors import InvalidConfig, InvalidInput, RollforwardError

_LATER = "the script starts it only after it has waited for a query"


class _Deployed(NamedTuple):
    """A pipeline's deployed revision. The `hidden` variables were not set when it was deployed."""

    script: Inspecting
    hidden: frozenset[str]


class PreviewRun:
    """Fills the `trial` for the new code of the `request`."""

    def __init__(self, request: Request, trial: Trial, settings: Settings, registry: Registry, space: Space) -> None:
        self._request, self._trial, self._settings, self._registry = request, trial, settings, registry
        self._space = space
        # The pipelines that have run, each with its queries.
        self._done: list[tuple[_Deployed, Sequence[Task]]] = []

    def run(self) -> Report:
        """Raises `RollforwardError` if the deployed revision cannot run, or if the preview itself fails."""
        trial = self._trial
        for pipeline in dict.fromkeys((trial.pipeline, *(each.pipeline for each in trial.members))):
            members = [each for each in trial.members if each.pipeline == pipeline]
            if pipeline == trial.pipeline or any(not self._why_not_after_upstream(each, members) for each in members):
                self._run_pipeline(pipeline, members)
            for member in members:
                if member.name not in trial.starts and member.name not in trial.left_out:
                    reason = self._why_not_after_upstream(member, members)
                    trial.left_out[member.name] = reason or "the script fails before it waits for its queries"
        report = judge(trial, self._space.folder)
        if all(each.rows.is_same and (each.verdict != DIFFERENT or each.changes) for each in report.tables):
            return report
        trial.again = Side()
        for deployed, tasks in self._done:
            self._space.on_progress(deployed.script.request.pipeline, "running the deployed revision again")
            with self._space.side("again", *deployed) as child:
                self._reached(child, deployed)
                self._replay([(child, trial.again, tasks)])
        return judge(trial, self._space.folder)

    def _run_pipeline(self, pipeline: str, members: Sequence[Member]) -> None:
        trial, space, deployed = self._trial, self._space, self._deployed(pipeline)
        is_new = pipeline == trial.pipeline
        space.on_progress(pipeline, "running both scripts until they wait for their queries")
        script, hidden = (prepare_inspection(self._request, self._settings, self._registry), ()) if is_new else deployed
        with space.side("before", *deployed) as before, space.side("after", script, hidden, is_new=is_new) as after:
            old = self._reached(before, deployed)
            try:
                new: Reached = space.result(after)
            except (InvalidInput, InvalidConfig) as error:
                self._note_failed_script(error, members, is_new=is_new)
                return
            for side, reached in ((trial.before, old), (trial.after, new)):
                side.shapes |= {f"{pipeline}.{query}": shape for query, shape in reached.shapes.items()}
            if is_new:
                self._check_deploy(script.request, deployed, old, new)
            tasks = []
            for member in members:
                reason = self._why_not_after_upstream(member, members)
                if reason := reason or _why_not(
                    member, old, new, script.request, is_called=member.name in trial.called
                ):
                    trial.left_out[member.name] = reason
                elif task := self._prepared(before, member, old, new):
                    tasks.append(task)
            kept = [each for each in tasks if each.member.query in new.shapes]
            self._replay([(before, trial.before, tasks), (after, trial.after, kept)])
            self._done.append((deployed, tasks))

    def _deployed(self, pipeline: str) -> _Deployed:
        settings, row = self._settings, self._registry.pipeline(pipeline)
        row.require_authenticated()
        assert row.script is not None
        script = Script.from_json(row.script)
        bundle = stored_code.load(settings, self._registry, pipeline, script.code)
        values = deployed_variables(settings, pipeline, script)
        request = Request(pipeline, Path(bundle.script), variables=values, options=bundle.options, stored=bundle)
        inspecting = prepare_inspection(replace(request, is_dry_run=True), settings, self._registry)
        # An agent's drivers get its variables.
        named = variables.mentioned(bundle, inspecting.own).keys() - variables.temporary_credentials(inspecting.own)
        return _Deployed(inspecting, frozenset(() if own_agent() else named - values.keys()))

    def _reached(self, child: Child, deployed: _Deployed) -> Reached:
        try:
            reached: Reached = self._space.result(child)
        except (InvalidInput, InvalidConfig) as error:
            message = (
                f"the deployed code of {deployed.script.request.pipeline} cannot run in a preview: {error.message}"
            )
            raise type(error)(message, **error.fields, hint=error.hint) from None
        return reached

    def _note_failed_script(self, error: RollforwardError, members: Sequence[Member], *, is_new: bool) -> None:
        if is_new:
            self._trial.rejection = record_of(error)
            self._trial.left_out |= {each.name: "deploy would reject this code" for each in members}
        else:
            self._trial.after.runs |= {each.name: QueryRun(failure=record_of(error)) for each in members}

    def _check_deploy(self, request: Request, deployed: _Deployed, old: Reached, new: Reached) -> None:
        trial, settings, registry = self._trial, self._settings, self._registry
        try:
            changes = checked_changes(request, new.inspection, settings, registry)
            require_replaceable(settings, registry, request.pipeline, changes, request.allow_differences)
        except (InvalidInput, InvalidConfig) as error:
            trial.rejection = record_of(error)
        versions = [(each.inspection.script.code, each.inspection.variables) for each in (old, new)]
        trial.is_changed = versions[0] != versions[1]
        for query in new.shapes.keys() - old.shapes.keys():
            trial.left_out[f"{request.pipeline}.{query}"] = "the deployed revision does not start it"
        if new.later_start:
            trial.doubts.append(f"the rest of the script may start another query ({new.later_start})")
        assert deployed.script.request.stored is not None
        if files := ", ".join(changed_files(deployed.script.request.stored)):
            trial.doubts.append(f"the deployed revision too has read {files}, which has changed since its deploy")

    def _why_not_after_upstream(self, member: Member, own: Sequence[Member]) -> str:
        """Why a query is left out, as far as that shows without its script. `own` are the members of its pipeline."""
        trial = self._trial
        for name in () if member.reason else member.upstream:
            if any(side.has_stopped(name) for side in (trial.before, trial.after)):
                return f"it reads what {name} writes, which has not finished"
            if name in trial.left_out or (name not in trial.starts and all(each.name != name for each in own)):
                return f"it reads what {name} writes, which is left out"
            shapes = (side.shapes.get(name) for side in (trial.before, trial.after))
            if name not in trial.called and any(each and each.function for each in shapes):
                return f"it reads what the foreachBatch or foreach function of {name} writes, which needs --call {name}"
        return member.reason

    def _prepared(self, before: Child, member: Member, old: Reached, new: Reached) -> Task | None:
        shape = old.shapes[member.query]
        is_same_state = shape.state == new.shapes.get(member.query, shape).state
        before.begin("side.prepare", member, "" if is_same_state else "this code stores other state")
        start = self._space.result(before)
        if isinstance(start, str):
            self._trial.left_out[member.name] = start
            return None
        self._trial.starts[member.name] = start
        return Task(member, start, member.name in self._trial.called)

    def _replay(self, sides: Sequence[tuple[Child, Side, Sequence[Task]]]) -> None:
        for child, side, tasks in sides:
            child.begin("side.replay", tasks, side.versions)
        replayed: list[Replayed] = [self._space.result(each[0], is_quiet=each is not sides[0]) for each in sides]
        # A second run of the deployed revision must have removed the same files as the first.
        others = replayed[::-1]
        for (child, _, _), own, other in zip(sides, replayed, others, strict=True):
            child.begin("side.export", _removed_only_by(own, other))
        for (child, side, _), own in zip(sides, replayed, strict=True):
            side.add(own, self._space.result(child))


def _why_not(member: Member, old: Reached, new: Reached, request: Request, *, is_called: bool) -> str:
    """Why a query is left out, given both revisions of its script."""
    query = member.query
    if query not in old.shapes:
        return _LATER
    if query not in new.shapes:
        # It may have got another name.
        return "this code does not start it before it waits for its queries" * bool(
            new.later_start or new.shapes.keys() - old.shapes
        )
    if query in request.start_fresh:
        return "--start-fresh discards its position"
    if any(each.starts_afresh for side in (old, new) for each in side.inspection.script.queries if each.name == query):
        return "the script discards its checkpoint at every start, and so reads its input again"
    if not is_called and bool(old.shapes[query].function) != bool(new.shapes[query].function):
        return f"only one side has a foreachBatch or foreach function, so it needs --call {member.name}"
    return "" if old.shapes[query].sources == new.shapes[query].sources else "this code reads other sources"


def _removed_only_by(own: Replayed, other: Replayed) -> Mapping[str, object]:
    return {
        key: each.removed - (other.outputs[key].removed if key in other.outputs else frozenset())
        for key, each in own.outputs.items()
    }
