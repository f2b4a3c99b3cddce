"""The Dockerfile's steps, run by a shell with the image's folders moved below a temporary one.

The base image and the step that installs Debian's packages and adds the user are left out.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.kubernetes.files import build_context, instructions, variables_in

_FOLDERS = re.compile(r"(?<![\w/])/(src|tmp|opt|var/cache|data|home)\b")


def build(root):
    """Run the steps, and return a function that runs a shell command in the result."""
    (root / "base").mkdir()
    (root / "base/python").symlink_to(Path(sys.executable).resolve())
    environment = {**os.environ, "PATH": f"{root / 'base'}:{os.environ['PATH']}"}
    folder = root

    def run(text):
        done = subprocess.run(
            text, shell=True, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    for keyword, given in instructions():
        text = _FOLDERS.sub(rf"{root}/\1", given)
        if keyword == "WORKDIR":
            folder = Path(text)
            folder.mkdir(parents=True)
        elif keyword == "ENV":
            environment |= variables_in(text)
        elif (keyword, text) == ("COPY", ". ."):
            for path in build_context():
                if (ROOT / path).is_dir():
                    shutil.copytree(ROOT / path, folder / path, True, shutil.ignore_patterns("__pycache__"))
                else:
                    shutil.copy(ROOT / path, folder / path)
        elif keyword == "RUN" and "apt-get" not in text:
            run(text)
    shutil.rmtree(root / "src")
    return run


@pytest.mark.slow
def test_the_steps_install_the_pinned_packages_and_fill_the_caches(tmp_path):
    run = build(tmp_path)
    listed = json.loads(run("pip list --format json"))
    installed = {f"{re.sub('[_.]', '-', each['name'].lower())}=={each['version']}" for each in listed}
    pinned = set(re.findall(r"^[\w-]+==\S+", (ROOT / "requirements.lock").read_text(), re.MULTILINE))
    assert {each.partition("==")[0] for each in installed - pinned} <= {"rollforward", "pip", "setuptools"}
    assert {"dagster-k8s", "dagster-postgres"} <= {each.partition("==")[0] for each in installed}
    assert not any(each.startswith("pytest") for each in installed)
    assert run("rollforward runbook GivenUp") and "execute_run" in run("dagster api --help")

    cache = tmp_path / "var/cache/user"
    for pattern in ("numba/*/*.nbc", "rollforward/classes/*.jsa", "rollforward/jars/connector-*/*.jar"):
        assert any(cache.glob(pattern)), pattern
    compiled = {file: file.stat().st_mtime for file in cache.rglob("*.nbc")}
    run("python -c 'from pipelines.engine import jit_warmup; jit_warmup.ready()'")
    assert compiled == {file: file.stat().st_mtime for file in cache.rglob("*.nbc")}
    shutil.rmtree(tmp_path / "opt")
