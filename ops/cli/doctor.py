"""`doctor`: what stands in the way, each thing with its fix."""

from __future__ import annotations

from typing import Annotated

import typer

from ops.cli.context import settings_of_here
from ops.cli.options import Json
from ops.cli.output import answer, counted, say, show, styled

_COLOURS = {"ok": "green", "warning": "yellow", "error": "red"}


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command(
        epilog="Exit status: 0 nothing is wrong, 1 something is, also with --strict for warnings.\n\n"
        "[bold]rollforward doctor --json | jq '.findings[] | select(.level != \"ok\")'[/]"
    )(doctor)


def doctor(
    strict: Annotated[bool, typer.Option("--strict", help="Warnings count as errors for the exit status.")] = False,
    json: Json = False,
) -> None:
    """Examine this machine, Kafka's settings and rights, disks, clocks, storage, and retention against recovery."""
    from ops.doctor.examine import examine

    settings = settings_of_here()
    levels, findings = [], []
    for finding in examine(settings):
        levels.append(finding.level.value)
        findings.append({**vars(finding), "level": finding.level.value})
        if not json:
            level = finding.level.value
            show(styled(f"{level:9}", _COLOURS[level]), styled(finding.what, "bold"), f": {finding.text}")
            if finding.fix:
                say(f"           fix: {finding.fix}")
    bad = levels.count("error") + (levels.count("warning") if strict else 0)
    if json:
        answer({"healthy": bad == 0, "findings": findings})
    else:
        counts = [counted(levels.count(level), level) for level in ("error", "warning")]
        say(f"\n{', '.join(counts)}, {levels.count('ok')} well")
    if bad:
        raise typer.Exit(1)
