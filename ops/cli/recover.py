"""`recover`: show or run each task's recovery plan, or take a pipeline to an earlier batch."""

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ops.cli.context import settings_of_here
from ops.cli.deploy_changes import nothing_changed
from ops.cli.options import Json, PipelineName
from ops.cli.past import At, require_one, time_ms
from ops.machine.registry import registry_of
from ops.terminal.output import answer, confirm_loss, duration, progress, say, table

if TYPE_CHECKING:
    from ops.undo.plan import Request
    from ops.undo.recover import RecoveryPlan


def register(app: typer.Typer) -> None:
    """Add the `recover` command to the CLI."""
    app.command(
        epilog="[bold]rollforward recover flights --dry-run[/]\n\n[bold]rollforward recover flights[/]\n\n"
        "[bold]rollforward recover flights --at 2026-03-01T12:00:00 --dry-run[/]\n\n"
        "Dagster runs the same recovery automatically when a driver dies."
    )(recover)


def recover(
    pipeline: PipelineName,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plans and change nothing.")] = False,
    to_batch: Annotated[
        int | None, typer.Option("--to-batch", min=0, help="Go back to the state after this batch.")
    ] = None,
    at: At = None,
    query: Annotated[
        str | None, typer.Option("--query", help="With --to-batch or --at: take only this query back.")
    ] = None,
    allow_repeats: Annotated[
        bool, typer.Option("--allow-repeats", help="With --to-batch or --at: accept that a sink gets rows twice.")
    ] = False,
    allow_differences: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[PIPELINE.]QUERY",
            help="With --to-batch or --at: accept that this query can lose rows or get others. Repeat it for several.",
        ),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="With --to-batch or --at: do not ask for confirmation.")
    ] = False,
    json: Json = False,
) -> None:
    """Restore a pipeline's stores to their last commit and restart it, or take it to an earlier state.

    Use it when the driver is dead or hung, or a store is lost. The state is restored to the last commit. Written rows
    stay. If a task cannot be restored, the command shows why each strategy fails, starts nothing, and exits with 1.
    A lost or damaged checkpoint of a query on Spark is rebuilt from its newest restore point. If that could skip or
    repeat rows, the command fails, and names the rewind that rebuilds it.

    To undo a bad deploy, use `rewind`. Here, --at and --to-batch take a stopped pipeline's state and offsets to exactly
    that batch, and remove no rows. SQL tables are corrected. Streams and scripts write the later rows again. The
    table of a single-stage aggregation or projection is corrected only as the pipeline catches up. The command shows these
    effects first, and asks for confirmation.
    """
    require_one(to_batch, at)
    if to_batch is not None or at is not None:
        from ops.undo.plan import Request

        if json and not (yes or dry_run):
            raise typer.BadParameter("--json cannot ask for confirmation; add --yes")
        request = Request(time_ms(at), allow_repeats=allow_repeats, allow_differences=tuple(allow_differences or ()))
        _go_back(pipeline, query, to_batch, request, dry_run=dry_run, yes=yes, json=json)
    elif query is not None:
        raise typer.BadParameter("--query needs --to-batch or --at")
    elif allow_repeats or allow_differences:
        raise typer.BadParameter("--allow-repeats and --allow-differences need --to-batch or --at")
    elif dry_run:
        _show_plans(pipeline, json=json)
    else:
        _recover(pipeline, json=json)


def _go_back(
    pipeline: str, query: str | None, to_batch: int | None, request: Request, *, dry_run: bool, yes: bool, json: bool
) -> None:
    from ops.actions.past import check_stopped_at, recover_all_at
    from ops.undo.recover import plan_recovery

    settings = settings_of_here()
    with registry_of(settings) as registry:
        check = partial(recover_all_at, dry_run=True) if dry_run else check_stopped_at
        selection = registry, settings, pipeline, query

        def planned() -> RecoveryPlan:
            with progress(f"Checking {pipeline}") as on_progress:
                targets = check(*selection, batch=to_batch, at_ms=request.at_ms, on_progress=on_progress)
                return plan_recovery(settings, registry, pipeline, targets, request, on_progress)

        plan = planned()
        if not json:
            say("\n".join(plan.lines()))
        done = plan.targets
        if not dry_run:
            plan.effects.require_accepted()
            if not yes:
                confirm_loss(f"Take {pipeline} back?")
                planned().require_same(plan)
            with progress(f"Taking {pipeline} back") as on_progress:
                done = recover_all_at(
                    *selection, batch=to_batch, at_ms=request.at_ms, dry_run=False, on_progress=on_progress
                )
    if json:
        answer({"pipeline": pipeline, "dry_run": dry_run, **plan.to_json(done)})
    elif dry_run:
        say("\n".join([*plan.effects.needs("recovery"), nothing_changed(plan.effects.remains)]))
    else:
        table(
            ("query", "back to batch", "new batch", "keys written", "keys deleted", "results corrected"),
            [(one.query, one.batch, one.as_batch, one.puts, one.deletes, one.corrected) for one in done],
        )
        say(f"Done. Continue from there with: rollforward start {pipeline}")


def _show_plans(pipeline: str, *, json: bool) -> None:
    from ops.actions.recovery_plans import UNRECOVERABLE, plans_of
    from ops.drivers import control

    settings = settings_of_here()
    with registry_of(settings) as registry:
        row = registry.pipeline(pipeline)
        driver = registry.driver(pipeline)
        running = driver is not None and control.is_alive(driver)
        with progress(f"Planning the recovery of {pipeline}") as on_progress:
            plans = plans_of(row, settings, on_progress)
    if json:
        answer({"pipeline": pipeline, "dry_run": True, "running": running, "tasks": plans})
    else:
        _print_plans(plans)
        if running:
            say(
                "\nThe driver is running, so these numbers are changing. A task that is one batch behind is applying that batch."
            )
    if any(plan["way"] == UNRECOVERABLE for plan in plans):
        raise typer.Exit(1)


def _print_plans(plans: list[dict[str, Any]]) -> None:
    if not plans:
        say("No query runs on the engine. Spark's checkpoints are checked when the pipeline starts.")
        return
    table(
        ("task", "committed batch", "local batch", "strategy", "offsets to replay", "estimate", "reason"),
        [_row(plan) for plan in plans],
    )
    say("\nAll strategies, with their estimated cost on this machine:")
    table(
        ("task", "strategy", "estimate", "bytes", "offsets", "verdict"),
        [_strategy_row(plan["task"], way) for plan in plans for way in plan["ways"]],
    )


def _row(plan: dict[str, Any]) -> tuple[object, ...]:
    batches = [None if plan[name] is None or plan[name] < 0 else plan[name] for name in ("batch", "local_batch")]
    return (plan["task"], *batches, plan["way"], plan["offsets"], estimate(plan["estimated_seconds"]), plan["reason"])


def _strategy_row(task: str, way: dict[str, Any]) -> tuple[object, ...]:
    """The table row of one recovery strategy. An unusable strategy shows no cost; one that is merely slower does."""
    impossible = bool(way["refused"]) and not way["detail"]
    cost = (None, None, None) if impossible else (estimate(way["seconds"]), way["bytes"], way["records"])
    return (task, way["way"], *cost, "chosen: " + way["detail"] if way["chosen"] else way["refused"])


def estimate(seconds: float | None) -> str | None:
    """Format an estimated duration."""
    if seconds is None:
        return None
    return f"{seconds:.1f} s" if 0 < seconds < 10 else duration(seconds)


def _recover(pipeline: str, *, json: bool) -> None:
    from ops.actions.recover import plans_if_down
    from ops.actions.recover import recover as carry_out

    settings = settings_of_here()
    with registry_of(settings) as registry:
        with progress(f"Planning the recovery of {pipeline}") as on_progress:
            plans = plans_if_down(settings, registry, pipeline, on_progress)
        if plans and not json:
            _print_plans(plans)
        with progress(f"Recovering {pipeline}") as on_progress:
            done = carry_out(settings, registry, pipeline, plans or [], on_progress)
    if json:
        answer(asdict(done))
    elif done.lost:
        say(f"\nNothing was started. The committed state of these tasks cannot be restored: {', '.join(done.lost)}.")
    elif not done.relaunched:
        say(f"Nothing to recover: driver {done.pid} is running.")
    else:
        _print_recovered(pipeline, done.pid, done.cause or "", done.tasks)
    if done.lost:
        raise typer.Exit(1)


def _print_recovered(pipeline: str, pid: int | None, cause: str, tasks: list[dict[str, Any]]) -> None:
    say(f"\nPipeline {pipeline} is running again (driver {pid})." + (f" Cause: {cause}." if cause else ""))
    table(
        ("task", "committed batch", "strategy", "offsets", "records", "seconds", "reason"),
        [
            (
                t["task"],
                t["batch"] if t["batch"] >= 0 else None,
                t["way"],
                t["offsets"],
                t["records"],
                t["seconds"],
                t["reason"],
            )
            for t in tasks
        ],
    )
