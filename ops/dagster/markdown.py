"""Puts untrusted text into the Markdown that Dagster renders, so that it is shown as written.

Dagster renders Markdown in the descriptions of assets, columns, checks, check results, jobs and schedules, and in
`MetadataValue.md`. Names, SQL, error messages and log lines go through this module on their way there:

    f"Reads topic {markdown.code(topic)}. Last error: {markdown.text(error)}"

Log messages, skip reasons, `Failure` descriptions and plain string metadata are not Markdown and need no escaping.
Control characters are shown as escapes such as `\\x1b`. Dagster still makes a bare URL in `text` clickable.
"""

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from urllib.parse import quote

_LINE_BREAK = re.compile(r"\r\n|[\r\n]")
_UNPRINTABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
# Inline syntax anywhere (an underscore inside a word is none), and what would open a list or underline a heading.
_SYNTAX = re.compile(r"[\\`*\[\]<>&|~#!$]|(?<![A-Za-z0-9])_|_(?![A-Za-z0-9])|^[-+=:(]")
_LIST_NUMBER = re.compile(r"^(\d+)([.)])")
_BACKTICKS = re.compile("`+")


class Link(NamedTuple):
    """A cell of a `table`, or Markdown as a string."""

    text: str
    url: str

    def __str__(self) -> str:
        return f"[{text(self.text)}]({quote(self.url, safe=':/')})"


def text(value: object) -> str:
    """Escape the value as Markdown text on one line, without leading and trailing white space."""
    return _LIST_NUMBER.sub(r"\1\\\2", _SYNTAX.sub(r"\\\g<0>", _one_line(value)))


def code(value: object) -> str:
    """Format the value as a Markdown code span on one line; empty for a blank value. Not for table cells."""
    line = _one_line(value)
    if not line:
        return ""
    ticks = "`" * (_longest_backtick_run(line) + 1)
    pad = " " if "`" in line else ""
    return f"{ticks}{pad}{line}{pad}{ticks}"


def block(value: object, language: str = "text") -> str:
    """The value as a fenced code block, which must start on a line of its own. `language` is trusted."""
    body = _printable(_LINE_BREAK.sub("\n", str(value)))
    fence = "`" * max(3, _longest_backtick_run(body) + 1)
    return f"{fence}{language}\n{body}\n{fence}"


def bullets(items: Iterable[object]) -> str:
    """Format the items as a Markdown bullet list, escaping each."""
    return "\n".join(f"- {text(item)}" for item in items)


def table(header: Sequence[object], rows: Iterable[Sequence[object]]) -> str:
    """Format the rows as a Markdown table, escaping each cell."""
    lines = [_row(header), "|" + " --- |" * len(header), *(_row(row) for row in rows)]
    return "\n".join(lines)


def _row(cells: Sequence[object]) -> str:
    return "| " + " | ".join(str(cell) if isinstance(cell, Link) else text(cell) for cell in cells) + " |"


def _one_line(value: object) -> str:
    return _printable(_LINE_BREAK.sub(" ", str(value))).strip()


def _printable(value: str) -> str:
    return _UNPRINTABLE.sub(lambda found: found[0].encode("unicode_escape").decode(), value)


def _longest_backtick_run(value: str) -> int:
    return max(map(len, _BACKTICKS.findall(value)), default=0)
