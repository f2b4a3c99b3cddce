"""The client on the lowest Python that it declares. In CI, Ruff and mypy check it for that version."""

import shutil
import subprocess
import tomllib

import pytest

from tests import ROOT
from tests.support.environments import UV
from tests.support.needs import require_program

CLIENT = tomllib.loads((ROOT / "client" / "pyproject.toml").read_text())
LOWEST = CLIENT["project"]["requires-python"].removeprefix(">=")
USE = """
from rollforward import Client
from rollforward.dagster import RollforwardComponent, RollforwardIOManager
from rollforward.operations import QueryReport

fields = dict.fromkeys(("query", "commit", "batch", "has_watermark", "waits_for", "lag_offsets", "lag_seconds"))
print(QueryReport.from_json({**fields, "watermark_ms": 1000, "complete_ms": None}).watermark)
"""


def test_the_linter_and_the_type_checker_assume_the_lowest_version():
    ruff = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]
    assert "py" + LOWEST.replace(".", "") == ruff["per-file-target-version"]["client/**"]
    assert LOWEST == CLIENT["tool"]["mypy"]["python_version"]


@pytest.mark.full
def test_the_installed_client_works_on_the_lowest_version(tmp_path):
    python, source = tmp_path / "environment" / "bin" / "python", tmp_path / "client"
    shutil.copytree(ROOT / "client", source, ignore=shutil.ignore_patterns(".*", "__pycache__", "build"))
    subprocess.run([UV, "venv", "--python", require_program(f"python{LOWEST}"), python.parents[1]], check=True)
    subprocess.run([UV, "pip", "install", "--python", python, f"{source}[component]"], cwd=tmp_path, check=True)
    assert "1970-01-01 00:00:01+00:00\n" == subprocess.check_output([python, "-I", "-c", USE], text=True)
