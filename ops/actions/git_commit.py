"""Finds the git commit from which code is deployed."""

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path

import structlog

from pipelines.metastore.revisions import GitCommit

log = structlog.get_logger()
_TIMEOUT_S = 10.0
_HOST, _PATH = r"(?P<host>([\w-]+\.)+[A-Za-z]+)", r"(?P<path>[\w~-][\w.~/-]*?)(\.git)?/?"
# The remotes from which a web address can be derived. A login is left out, and so is the port of SSH.
_REMOTES = (
    re.compile(rf"https://([^/]*@)?{_HOST}(?P<port>:\d+)?/{_PATH}", re.ASCII),
    re.compile(rf"ssh://([^/]*@)?{_HOST}(:\d+)?(?P<port>)/{_PATH}", re.ASCII),
    re.compile(rf"[\w-]+@{_HOST}(?P<port>):{_PATH}", re.ASCII),
)


def commit_of(main: Path, others: Sequence[Path] = ()) -> GitCommit | None:
    """That of the checkout which has the file `main`; None if none has it, or if git cannot say.

    It counts as modified if a tracked file differs, or if one of the files, or a module beside `main`, is not tracked.
    """
    main = main.resolve()
    try:
        if not main.is_file() or (head := _git(main, "rev-parse", "HEAD", "--show-toplevel")) is None:
            return None
        if _git(main, "check-ignore", main.name) is not None:
            return None
        commit, root = head.splitlines()
        changed = _git(main, "status", "--porcelain", "--untracked-files=no")
        named = [f":(literal){each}" for each in (main, *others) if each.is_relative_to(root)]
        modules = [":(glob)*.py"] if main.suffix == ".py" else []
        untracked = _git(main, "ls-files", "--others", "--exclude-standard", "--", *named, *modules)
        remote = _git(main, "remote", "get-url", "origin") or ""
    except (OSError, subprocess.TimeoutExpired) as error:
        log.info("git did not tell the commit of the code", kind=type(error).__name__)
        return None
    is_clean = changed == untracked == "" and all(each.is_relative_to(root) for each in others)
    return GitCommit(commit, not is_clean, web_address(remote, commit))


def web_address(remote: str, commit: str) -> str:
    """The page of a commit, given the URL of its remote; empty if that has no known form."""
    found = next(filter(None, (each.fullmatch(remote) for each in _REMOTES)), None)
    # Such a host serves only SSH.
    if found is None or found["host"].startswith(("ssh.", "altssh.")):
        return ""
    part = "commits" if found["host"] == "bitbucket.org" else "commit"
    return f"https://{found['host']}{found['port'] or ''}/{found['path']}/{part}/{commit}"


def _git(beside: Path, *arguments: str) -> str | None:
    """The output of a command that succeeds."""
    command = ["git", "--no-optional-locks", "-c", "core.fsmonitor=false", "-C", str(beside.parent), *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, errors="surrogateescape", timeout=_TIMEOUT_S, check=False
    )
    return done.stdout.strip() if done.returncode == 0 else None
