"""Generates docs/reference/cli.md from the commands and docs/reference/settings.md from the settings.

Run `python -m docs.tools.reference` in a checkout after changing either.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from ops.cli.help import PANELS
from ops.cli.main import app
from pipelines.config import settings_table

DOCS = Path(__file__).parents[2] / "docs" / "reference"
_HEAD = """# Command line

<!-- Generated from the commands by `python -m docs.tools.reference`. Do not edit. -->

`rollforward --help` says what each command does, and `rollforward COMMAND --help` has its options and examples. Every command
reads the [settings](settings.md) of its working directory and environment.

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
    found = dict(commands())
    lines = [_HEAD, "## Commands", "", "| Task | Commands |", "|---|---|"]
    for task, first_words in PANELS.items():
        names = [name for word in first_words for name in sorted(found) if name.split()[0] == word]
        lines.append(f"| {task} | {', '.join(f'`{name}`' for name in names)} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for path, page in pages().items():
        path.write_text(page, encoding="utf-8")
