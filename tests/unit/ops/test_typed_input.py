"""What people type or copy means what it says, and never ends in a traceback."""

import subprocess
import sys

import pytest
from pydantic import TypeAdapter

from ops.cli import past
from ops.dagster.times import given_time_ms
from ops.observability.failure import Failure
from ops.observability.report_text import onset
from ops.operations.kinds import _Time
from ops.project.apply import script_request
from ops.project.manifest import read_manifest
from ops.terminal.output import timestamp
from pipelines.host.error_record import ErrorRecord
from pipelines.metastore.revisions import Revision
from statestore.errors import InvalidInput

AT_S = 1_799_435_040


@pytest.mark.parametrize(
    "printed",
    [
        timestamp(AT_S * 1000),
        f"{timestamp(AT_S * 1000)} UTC",
        Revision(1, AT_S, "").time_text,
        onset(Failure(ErrorRecord("", ""), since=AT_S)).removeprefix("failing since "),
    ],
)
def test_a_printed_time_is_accepted_by_the_command_dagster_and_http(printed):
    over_http = TypeAdapter(_Time).validate_python(printed).timestamp() * 1000
    assert [AT_S * 1000] * 3 == [past.time_ms(printed), given_time_ms("at", printed), over_http]


def test_a_time_before_the_first_year_is_rejected_over_http():
    with pytest.raises(ValueError, match="outside the years"):
        TypeAdapter(_Time).validate_python("0001-01-01T00:00+05:00")


def test_a_table_in_the_manifest_may_have_commas_and_spaces(tmp_path):
    (tmp_path / "a.py").touch()
    tables = 'writes = {q = ["/lake/a,b", "/lake/c "]}\nreads = {"x=y" = ["/lake/day=1"]}'
    (tmp_path / "pipelines.toml").write_text(f'[shop]\nfile = "a.py"\n{tables}')
    request = script_request(tmp_path, "shop", read_manifest(tmp_path)["shop"], False)
    assert ({"q": ("/lake/a,b", "/lake/c ")}, {"x=y": ("/lake/day=1",)}) == (
        request.written_tables,
        request.read_tables,
    )


@pytest.mark.parametrize("value", ["1" * 5001, "[" * 100_000], ids=["digits", "nesting"])
def test_a_manifest_past_the_limits_of_python_is_an_error(tmp_path, value):
    (tmp_path / "pipelines.toml").write_text(f"[shop]\nfile = {value}")
    with pytest.raises(InvalidInput, match="not valid TOML"):
        read_manifest(tmp_path)


def test_ctrl_c_while_the_command_loads_has_no_traceback():
    code = """import signal, sys
sys.addaudithook(lambda event, about: event == "import" and about[0] == "typer" and signal.raise_signal(signal.SIGINT))
from ops.cli.entry import main
main()"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (130, "interrupted\n") == (done.returncode, done.stderr)
