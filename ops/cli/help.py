"""The layout of `--help`: commands grouped by task, paragraphs that wrap, and flags without a type."""

import inspect
import re
from typing import Any

import typer

# A command that is missing here is listed above all of them. A test finds that.
PANELS = {
    "Move in, operate and undo": (
        *("up", "compare", "deploy", "start", "stop", "status"),
        *("logs", "dead-letters", "diff", "rewind", "revert", "doctor"),
    ),
    "Write and deploy": ("demo", "init", "test", "apply", "sql", "produce"),
    "Run and watch": ("run", "query", "top", "incidents", "down"),
    "Diagnose and repair": ("runbook", "verify", "drift", "recover", "snapshot", "snapshots", "dismiss"),
    "Reprocess": ("backfill", "schedule", "reset", "archive", "bootstrap"),
    "Change a pipeline": ("rescale", "clone", "export-state", "drop"),
    "Run the service": ("serve", "agent", "servers", "metastore", "join", "acls"),
}


def group_by_task(root: Any) -> None:
    """Put the root group's commands into `PANELS`, in that order."""
    ordered = {}
    for panel, names in PANELS.items():
        for name in filter(root.commands.__contains__, names):
            ordered[name] = root.commands[name]
            ordered[name].rich_help_panel = panel
    root.commands = ordered | root.commands


def tidy_help(command: Any, parent: typer.Context | None = None) -> None:
    """Prepare the help text of a command and of its subcommands."""
    # Typer would keep a docstring's line breaks and add the terminal's.
    command.help = command.help and re.sub(r"(?<!\n)\n(?!\n)", " ", inspect.cleandoc(command.help))
    context = typer.Context(command, parent, **command.context_settings)
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            # Typer would show `<bool>`, as if the flag took a value.
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        tidy_help(subcommand, context)
