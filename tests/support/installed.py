"""The product as a user installs it: in a fresh environment, outside the checkout, with no configuration and no system Java."""

import os
import subprocess
import sys
from pathlib import Path

from tests import ROOT
from tests.support.environments import UV

# What reaches the product from this machine: who the user is, and how to reach package registries.
INHERITED = ("HOME", "USER", "LANG", "TMPDIR", "XDG_CACHE_HOME", "SSL_CERT_FILE", "JAVA_TOOL_OPTIONS")
PROXIES = ("http_proxy", "https_proxy", "no_proxy")


def git(_folder):
    """The committed state of the checkout."""
    return f"git+{ROOT.as_uri()}"


class Installation:
    """A fresh environment with the product and its declared dependencies alone."""

    def __init__(self, folder, requirement):
        self.bin = folder / "venv" / "bin"
        subprocess.run([UV, "venv", "--quiet", "--python", sys.executable, folder / "venv"], check=True)
        install = [UV, "pip", "install", "--quiet", "--compile-bytecode", "--python", self.bin / "python"]
        # The lock file only pins versions here, so that a new release of a dependency cannot fail this test.
        subprocess.run([*install, "--constraint", ROOT / "requirements.lock", requirement], check=True)
        self.environment = {
            **{name: value for name, value in os.environ.items() if name in INHERITED or name.lower() in PROXIES},
            "PATH": f"{self.bin}{os.pathsep}{_programs_without_java(folder / 'programs')}",
        }

    def run(self, *arguments, cwd, shown=False, **environment):
        """Run `rollforward`, require exit code 0, and return its output."""
        done = subprocess.run(
            [self.bin / "rollforward", *arguments],
            cwd=cwd,
            env=self.environment | environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        if shown:
            print(done.stdout)
        assert 0 == done.returncode, "" if shown else done.stdout
        return done.stdout


def _programs_without_java(folder):
    folder.mkdir()
    for program in (found for system in os.defpath.split(os.pathsep) for found in Path(system).iterdir()):
        if program.name != "java" and not os.path.lexists(folder / program.name):
            (folder / program.name).symlink_to(program)
    return folder
