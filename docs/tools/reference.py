"""Generates docs/reference/cli.md from the commands and docs/reference/settings.md from the settings.

Run `python -m docs.tools.reference` in a checkout after changing either.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from rich.text import Text

from ops.cli.help import PANELS
from ops.cli.main import app
from pipelines.config import settings_table

DOCS = Path(__file__).parents[2] / "docs" / "reference"
_EXAMPLE = re.compile(r"\[bold\]((?:(?!\[/\]).)*)\[/\]")
# The head of the page describes these two, which most commands have.
_COMMON = {"--json": "Print the result, or the error, as JSON on stdout.", "PIPELINE": "Name of a deployed pipeline."}
_HEAD = """# Command line

<!-- Generated from the commands by `python -m docs.tools.reference`. Do not edit. -->

`rollforward COMMAND --help` prints the same text as this page, and `rollforward --version` prints the version. Every command
reads the [settings](settings.md) of its working directory and environment.

Unless a command says otherwise, `PIPELINE` is the name of a deployed pipeline, and `--json` prints the result, or the error, as
JSON on stdout.

## Output and exit codes

Results go to stdout; progress, logs and errors go to stderr. Values are printed literally, except that a control character
is shown as an escape such as `\\x1b`. In tables a dash stands for NULL, and times are UTC. Scripts should use `--json`, which
keeps every value unchanged. Input files must be UTF-8. A byte order mark is ignored, and line endings are kept as written.

| Exit code | Meaning |
|---|---|
| 0 | Success. |
| 1 | An error, or a check that did not pass. |
| 2 | Wrong usage. |
| 3 | `compare` could not compare everything, and found no difference. |
| 130 | Interrupted with Ctrl-C. |

With `--json`, an error is one object on stdout:

```json
{"error": {"kind": "Unavailable", "message": "…", "hint": "…", "runbook": "docs/runbooks/Unavailable.md"}}
```

`kind` is the class of the error, or `Usage` for wrong usage. `runbook` is present if a runbook covers the error; pass it to
`rollforward runbook` to read it. An error in SQL also has a stable `code`.
"""


def pages() -> dict[Path, str]:
    """The text that each generated page should have."""
    return {DOCS / "cli.md": cli_page(), DOCS / "settings.md": settings_table.document() + "\n"}


def commands(group: Any = None, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Every command with its full name, such as `snapshots gc`. A group is represented by its commands."""
    group = group or typer.main.get_command(app)
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{prefix}{name} ")
        elif not command.hidden:
            yield f"{prefix}{name}", command


def cli_page() -> str:
    """The text of docs/reference/cli.md."""
    found = dict(sorted(commands(), key=lambda named: named[0]))
    index = ["| Task | Commands |", "|---|---|"]
    for task, first_words in PANELS.items():
        names = [name for word in first_words for name in found if name.split()[0] == word]
        index.append(f"| {task} | " + ", ".join(f"[`{name}`](#{name.replace(' ', '-')})" for name in names) + " |")
    blocks = [_HEAD.rstrip(), "## Commands", "\n".join(index)]
    for name, command in found.items():
        blocks += _section(name, command)
    return "\n\n".join(blocks) + "\n"


def _section(name: str, command: Any) -> Iterator[str]:
    parameters = [parameter for parameter in command.params if not getattr(parameter, "hidden", False)]
    arguments = [_label(parameter) for parameter in parameters if _is_argument(parameter)]
    described = [parameter for parameter in parameters if _COMMON.get(_label(parameter)) != parameter.help]
    options = ["[OPTIONS]"] if not all(map(_is_argument, described)) else []
    if any(_label(parameter) == "--json" for parameter in parameters):
        options.append("[--json]")
    yield f"### {name}"
    yield f"`{' '.join(['rollforward', name, *arguments, *options])}`"
    yield from map(_prose, _paragraphs(command.help))
    if described:
        yield "\n".join(["| Parameter | Description | Default |", "|---|---|---|", *map(_row, described)])
    epilog = _paragraphs(command.epilog)
    examples = [Text.from_markup(one, emoji=False).plain for one in epilog if _EXAMPLE.fullmatch(one)]
    if examples:
        yield "\n".join(["```sh", *examples, "```"])
    yield from (_prose(one) for one in epilog if not _EXAMPLE.fullmatch(one))


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _label(parameter: Any) -> str:
    if _is_argument(parameter):
        name = parameter.name.upper()
        return str(parameter.metavar or (name if parameter.required else f"[{name}]"))
    flags = ", ".join(sorted([*parameter.opts, *parameter.secondary_opts], key=len))
    return (
        flags
        if parameter.is_flag
        else f"{flags} {parameter.metavar or max(parameter.opts, key=len).lstrip('-').upper()}"
    )


def _row(parameter: Any) -> str:
    value = getattr(parameter.default, "value", parameter.default)
    is_set = value is not None and value is not False and value != ""
    default = "required" if parameter.required else f"`{value}`" if is_set else ""
    cells = (f"`{_label(parameter)}`", _prose(parameter.help or ""), default)
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def _paragraphs(text: str | None) -> list[str]:
    return [" ".join(one.split()) for one in inspect.cleandoc(text or "").split("\n\n") if one.strip()]


def _prose(text: str) -> str:
    """Help text as Markdown: bold commands become code."""
    return settings_table.markdown(Text.from_markup(_EXAMPLE.sub(r"`\1`", text), emoji=False).plain)


if __name__ == "__main__":
    for path, page in pages().items():
        path.write_text(page, encoding="utf-8")
