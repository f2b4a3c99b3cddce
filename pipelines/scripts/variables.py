"""A script's environment variables, and keeping their secrets out of messages.

Deploy saves the variables that the script's files mention. Values may be secrets, so they stay in a private file on the
deploying machine; the metastore has only their names. On another machine they come from `shared_variables.py`, or else
from the driver's environment.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from pipelines.config.home import in_home
from pipelines.scripts.bundle import Bundle
from statestore.errors import InvalidConfig

# A worker on another machine needs its own values of these to run at all.
_RUNTIME = re.compile(r"(ROLLFORWARD_|PYTHON|PYSPARK_|LD_).*|SPARK_(HOME|LOCAL_IP)|JAVA_HOME|VIRTUAL_ENV|PATH|TMPDIR")
# These describe the machine or the service, not the job.
_MACHINE = re.compile(rf"{_RUNTIME.pattern}|(XDG_|LC_).*|HOME|HOSTNAME|USER|LOGNAME|SHELL|SHLVL|TERM|LANG|(OLD)?PWD|_")
_SECRET_NAME = re.compile(r"pass|pwd|secret|token|jaas|credential|user\.info|(access|api|private|store)[._]?key", re.I)
_SECRET_IN_TEXT = re.compile(r"""((?:password|secret|token)\w*["']?\s*[=:,]\s*\\?["']|password=)[^"'\s&;]+""", re.I)
_LOGIN_IN_URL = re.compile(r"(://)[^/@\s]*:[^/@\s]*@")
# Shorter values would mask ordinary words.
_SECRET_LENGTH_MIN = 6


def mentioned(bundle: Bundle, environment: Mapping[str, str]) -> dict[str, str]:
    """The environment variables whose names occur in the script's files, except machine-specific ones such as PATH."""
    words = {word for data in bundle.contents.values() for word in re.findall(rb"\w+", data)}
    return {
        name: value
        for name, value in environment.items()
        if os.fsencode(name) in words and not _MACHINE.fullmatch(name)
    }


def for_workers(names: Collection[str], inherited: Mapping[str, str]) -> dict[str, str]:
    """The variables of this process that a script's workers on other machines need.

    They are the deployed `names`, and those that differ from `inherited` because the script has set or loaded them.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if (name in names or value != inherited.get(name)) and not _RUNTIME.fullmatch(name)
    }


def script_folder(home: Path, pipeline: str) -> Path:
    """This machine's private folder for the script: its variables and its unpacked code."""
    return in_home(home, "scripts") / pipeline


def save(home: Path, pipeline: str, code: str, variables: Mapping[str, str]) -> None:
    """Save the script's environment variables in a private file, for this machine's drivers."""
    path = _file(home, pipeline, code)
    path.parent.mkdir(exist_ok=True)
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.touch(mode=0o600)
    temporary.write_text(json.dumps(dict(variables)), encoding="utf-8")
    temporary.replace(path)


def load(home: Path, pipeline: str, code: str, names: Iterable[str]) -> dict[str, str]:
    """The script's saved environment variables, or else this process's.

    Raises `InvalidConfig` if one of `names` is in neither.
    """
    path = _file(home, pipeline, code)
    saved: dict[str, str] = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    if missing := [name for name in names if name not in saved and name not in os.environ]:
        raise InvalidConfig(
            "the script was deployed with environment variables that are not set on this machine",
            variables=", ".join(missing),
            hint="set variables_key and snapshot_url everywhere and repeat the deploy, or set them for the process "
            "that starts the driver",
        )
    return {name: os.environ[name] for name in names if name not in saved} | saved


def _file(home: Path, pipeline: str, code: str) -> Path:
    return script_folder(home, pipeline) / f"variables-{code[:16]}.json"


class Secrets:
    """Masks, in text that we log or store, the secrets that the script is known to hold."""

    def __init__(self) -> None:
        self._values: frozenset[str] = frozenset()

    def learn(self, options: Mapping[str, object]) -> None:
        """Remember, for masking in messages, the values of options whose names suggest a secret. Skips short ones.

        Each line of a value is remembered too, because output is masked line by line.
        """
        found = [str(value).strip() for name, value in options.items() if _SECRET_NAME.search(name)]
        found += [line.strip() for value in found for line in value.splitlines()]
        self._values |= {value for value in found if len(value) >= _SECRET_LENGTH_MIN}

    def learn_environment(self, environment: Mapping[str, str] = os.environ) -> None:
        """Remember the values of the variables whose names suggest a secret, except the machine's own."""
        self.learn({name: value for name, value in environment.items() if not _MACHINE.fullmatch(name)})

    def masked(self, text: str) -> str:
        """The text without known secrets, and without what looks like a password."""
        for value in sorted(self._values, key=len, reverse=True):
            text = text.replace(value, "***")
        return _LOGIN_IN_URL.sub(r"\1***@", _SECRET_IN_TEXT.sub(r"\1***", text))
