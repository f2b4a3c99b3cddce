"""Users' text arrives unchanged from their files, and stays text on the terminal."""

import ast
import codecs
import io
import json
import re
import unicodedata
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from decimal import Decimal

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from ops.terminal import output
from pipelines.config.textfiles import decode_text, read_text
from statestore.errors import InvalidInput
from tests import ROOT

LOOKS_LIKE_MARKUP = [
    "[bold]",
    "[/]",
    "[/red]",
    "[kg]",
    ":ab:",
    ":smile:",
    "\\",
    "\\[",
    "[link=x]",
    "{}",
    "%s",
    "é",
    "漢",
]
CONTROLS = [
    "\x1b[2J",
    "\x1b]0;title\x07",
    "\r",
    "\x08",
    "\x00",
    "\x7f",
    "\x9b",
    "\u202e",
    "\u2028",
    "\ud800",
    "\n",
    "\t",
]
words = st.lists(st.sampled_from(LOOKS_LIKE_MARKUP) | st.text("abc:[]/\\-0", min_size=1), min_size=1, max_size=6).map(
    "".join
)
anything = st.lists(st.sampled_from(LOOKS_LIKE_MARKUP + CONTROLS) | st.text(max_size=5), max_size=6).map("".join)
seeded = settings(derandomize=True, max_examples=60)
# The only sequences that the program itself sends when it prints: colours and bold.
STYLE = re.compile(r"\x1b\[[0-9;]*m")


@contextmanager
def captured(*, terminal=False, encoding="utf-8"):
    """Yields a function that returns everything written to stdout and stderr so far."""
    stream = io.TextIOWrapper(io.BytesIO(), encoding=encoding, newline="", write_through=True)
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(stream), redirect_stderr(stream):
        patch.setenv("TTY_COMPATIBLE", "1" if terminal else "0")
        patch.setenv("TERM", "xterm")
        patch.setenv("COLUMNS", "80")
        yield lambda: stream.buffer.getvalue().decode(encoding)


def print_everywhere(text):
    output.say(text)
    output.note(text)
    output.show(output.styled(text, "bold"), text)
    output.table([text], [[text]], thousands=False)


@seeded
@given(words)
@example("00:ab:cd:12")
@example("ends with \\")
@example("weight [kg]")
@example("n [/red]")
def test_printable_text_is_shown_unchanged(text):
    with captured() as written:
        print_everywhere(text)
        with output.progress("title") as tell:
            tell(text, text)
    say, note, shown, header, _rule, cell, progress = (line.rstrip() for line in written().splitlines())
    assert [text, text, text * 2, text, text] == [say, note, shown, header, cell]
    assert progress.endswith(f" s  {text}: {text}")


@seeded
@given(anything, st.booleans())
def test_no_control_character_reaches_the_terminal(text, terminal):
    with captured(terminal=terminal) as written:
        print_everywhere(text)
        output.answer({text: text})
    sent = STYLE.sub("", written()) if terminal else written()
    assert [] == [c for c in sent if c not in "\n\t" and (unicodedata.category(c) == "Cc" or c in "\u202e\u2028")]


def test_no_command_prints_by_itself():
    own_ways = {
        "print",
        "typer.echo",
        "typer.secho",
        "typer.confirm",
        "Console",
        "sys.stdout.write",
        "sys.stderr.write",
    }
    found = [
        f"{path.name}:{node.lineno}"
        for path in (ROOT / "ops" / "cli").glob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        # The entry point must answer Ctrl-C before anything is imported.
        if path.name != "entry.py" and isinstance(node, ast.Call) and ast.unparse(node.func) in own_ways
    ]
    assert [] == found


def test_control_characters_are_shown_as_escapes():
    assert "a\\x1b[31m\\r\\ud800\tb\n" == output.printable("a\x1b[31m\r\ud800\tb\n")


def test_the_progress_line_on_a_terminal_is_literal():
    with captured(terminal=True) as written, output.progress("[/red] :ab:") as tell:
        tell("[b]", "\x1b[2J")
    assert "[/red] :ab: [b]: \\x1b[2J" in STYLE.sub("", written())


@seeded
@given(anything, st.sampled_from(["utf-8", "ascii", "latin-1"]))
def test_json_reads_back_equal_in_any_locale(text, encoding):
    with captured(encoding=encoding) as written:
        output.answer({text: [text]})
    assert {text: [text]} == json.loads(written())
    assert 1 == len(written().splitlines())


def test_text_that_the_locale_cannot_encode_is_escaped():
    with captured(encoding="ascii") as written:
        print_everywhere("漢")
    assert 6 == written().count("\\u6f22")


@pytest.mark.parametrize("terminal", [False, True])
def test_a_wide_table_loses_no_value(terminal):
    with captured(terminal=terminal) as written:
        output.table([f"c{n}" for n in range(300)], [[f"v{n}" for n in range(300)]])
    assert {f"{kind}{n}" for kind in "cv" for n in range(300)} == set(re.findall(r"[cv]\d+", written()))


def test_a_long_value_stays_on_one_line_in_a_pipe():
    with captured() as written:
        output.table(["a", "b"], [["x" * 1500, "y " * 700 + "y"]])
    assert ["x" * 1500, *"y" * 701] == written().splitlines()[2].split()


@pytest.mark.parametrize(
    ("value", "shown"),
    [(None, "-"), ("", ""), (b"\\\x00", "XAA="), (Decimal("0E-3"), "0.000"), (2013, "2013"), (["a\\"], '["a\\\\"]')],
)
def test_column_values_are_shown_as_in_json(value, shown):
    with captured() as written:
        output.table(["a"], [[value]], thousands=False)
    assert shown == written().splitlines()[2].strip()


def test_a_time_outside_the_calendar_stays_a_number():
    assert "1969-12-31 23:59:59" == output.timestamp(-1)
    assert f"{2**63 - 1} ms" == output.timestamp(2**63 - 1)


@seeded
@given(
    st.lists(st.sampled_from(["\r\n", "\r", "\n", "\x85", "\ufeff"]) | st.text(max_size=4)).map("".join), st.booleans()
)
def test_a_file_arrives_as_it_was_written(tmp_path_factory, rest, with_mark):
    path, text = tmp_path_factory.getbasetemp() / "written.sql", f"-{rest}"
    path.write_bytes(codecs.BOM_UTF8 * with_mark + text.encode())
    assert text == read_text(path)


@pytest.mark.parametrize(
    ("data", "said"), [(b"a\nb\ncaf\xe9", "line=`3`"), ("SHOW STREAMS;".encode("utf-16"), "it is UTF-16")]
)
def test_another_encoding_is_rejected_with_its_position(data, said):
    with pytest.raises(InvalidInput, match=said):
        decode_text(data, "a.sql")
