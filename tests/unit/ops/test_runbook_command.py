"""`rollforward runbook` prints the pages that errors and alerts point to."""

import pytest
from typer.testing import CliRunner

from ops.cli.main import app
from ops.observability import runbooks
from statestore.errors import Fenced
from tests import ROOT

PAGES = ROOT / "docs" / "runbooks"


@pytest.mark.parametrize("name", ["Fenced", "fenced", "docs/runbooks/Fenced.md"])
def test_a_runbook_is_found_by_name_or_path(name):
    result = CliRunner().invoke(app, ["runbook", name])
    assert (0, (PAGES / "Fenced.md").read_text()) == (result.exit_code, result.stdout)


def test_the_pointer_of_an_error_is_a_command_that_prints_its_page():
    program, *arguments = runbooks.pointer(runbooks.page_of(Fenced("gone"))).split()
    assert "rollforward" == program
    assert CliRunner().invoke(app, arguments).stdout.startswith("# Fenced\n")


def test_without_a_name_all_runbooks_are_listed():
    listed = CliRunner().invoke(app, ["runbook"]).stdout.split()
    assert {page.stem for page in PAGES.glob("*.md")} - {"README"} == set(listed)


def test_an_unknown_name_is_an_error():
    result = CliRunner().invoke(app, ["runbook", "../../pyproject.toml"])
    assert 1 == result.exit_code
    assert "no runbook has this name" in result.stderr
