"""A user's shell, in which the guide's commands make and serve a `dg` project."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import requests

from infra import ports
from tests import ROOT
from tests.support.needs import require_program
from tests.support.waiting import await_

GUIDE = "docs/guides/own-project.md"


@pytest.fixture
def user(tmp_path, monkeypatch):
    """The environment of a user's shell. `CHECKOUT` has a copy of the client, because a build writes into it."""
    tools = Path(sys.prefix, "tools", "bin")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}{os.pathsep}{tools}")
    require_program("uv")
    shutil.copytree(ROOT / "client", tmp_path / "checkout" / "client")
    commit = "git init && git add . && git -c user.name=test -c user.email=test@example.com commit -m client"
    shell(commit, tmp_path / "checkout", os.environ)
    ours = ("ROLLFORWARD_", "DAGSTER_", "PYTHONPATH", "VIRTUAL_ENV")
    return {name: value for name, value in os.environ.items() if not name.startswith(ours)} | {
        "CHECKOUT": str(tmp_path / "checkout"),
        "REPOSITORY": (tmp_path / "checkout").as_uri(),
        "UV_PYTHON": str(Path(sys.executable).resolve()),
        "DAGSTER_DISABLE_TELEMETRY": "1",
        "DAGSTER_DG_UPDATE_CHECK_ENABLED": "0",
    }


def shell(commands, folder, environment):
    done = subprocess.run(
        ["bash", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert 0 == done.returncode, done.stdout[-5000:] + done.stderr[-5000:]
    return done.stdout


@contextmanager
def serving(command, project, environment):
    """Run the guide's last command on a free port, and give the address of its pages."""
    port, home = ports.choose(None, None, component="dg"), project.parent / "dagster-home"
    home.mkdir()
    # Dagster's sign-up dialog would cover the page.
    (home / "dagster.yaml").write_text("nux: {enabled: false}\ntelemetry: {enabled: false}\n")
    environment = {**environment, "DAGSTER_HOME": str(home)}
    with (project / "dg.log").open("w") as log:
        words = [*command.split(), "--port", str(port)]
        process = psutil.Popen(words, cwd=project, env=environment, stdout=log, stderr=log)

    def answers():
        assert process.poll() is None, (project / "dg.log").read_text()
        with suppress(requests.ConnectionError):
            return requests.get(f"http://127.0.0.1:{port}/server_info", timeout=120).ok

    try:
        await_("dg dev", answers, 300)
        yield f"http://127.0.0.1:{port}"
    finally:
        for each in [process, *process.children(recursive=True)] if process.poll() is None else ():
            with suppress(psutil.NoSuchProcess):
                each.kill()
