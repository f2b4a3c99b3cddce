"""Reads the pages of `docs/examples`, and compares their output with a run's."""

import re
from dataclasses import dataclass, field

from markdown_it import MarkdownIt

from tests import ROOT

GALLERY = ROOT / "docs" / "examples"
EXAMPLES = sorted(page.parent.name for page in GALLERY.glob("*/README.md"))
# These print rows partition by partition, and tasks write to a partition in any order.
UNORDERED = ("rollforward sql ", "rollforward query ")


@dataclass
class Step:
    """An `sh` block, and the `text` block after it if the page shows its output."""

    commands: str
    shown: str | None = None

    def agrees_with(self, printed):
        """Compare line by line. Spacing and the rules of tables are ignored.

        `...` matches any text in a line. In ordered output, a line with nothing else matches any lines.
        """
        if self.shown is None:
            return True
        patterns, left = [".*".join(map(re.escape, line.split("..."))) for line in _lines(self.shown)], _lines(printed)
        if not self.commands.startswith(UNORDERED):
            whole = "".join("(.*\n)*" if pattern == ".*" else f"{pattern}\n" for pattern in patterns)
            return re.fullmatch(whole, "".join(f"{line}\n" for line in left)) is not None
        for pattern in patterns:
            found = next(filter(re.compile(pattern).fullmatch, left), None)
            if found is None:
                return False
            left.remove(found)
        return not left


@dataclass
class Page:
    """The steps of an example's page, and the files that it shows, by name."""

    steps: list[Step] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)


def page_of(example):
    page = Page()
    for block in MarkdownIt().parse((GALLERY / example / "README.md").read_text()):
        if title := re.search(r'title="(.+)"', block.info):
            page.files[title[1]] = block.content
        elif block.info == "sh":
            page.steps.append(Step(block.content))
        elif block.info == "text":
            page.steps[-1].shown = block.content
    return page


def script_of(steps):
    """The `run.sh` that runs these blocks of commands."""
    header = (
        "#!/usr/bin/env bash\n"
        "# The commands of README.md. Each is printed before it runs.\n"
        'cd "$(dirname "$0")" || exit\n'
        "set -euv -o pipefail\n"
    )
    return "\n".join([header, *steps])


def _lines(text):
    return [" ".join(line.split()) for line in text.splitlines() if line.strip("─ ")]
