"""Turns what starts a job today into a deploy request: a file, a module or a console script, and Spark's options."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from dataclasses import replace
from glob import glob
from importlib import metadata
from pathlib import Path

from pipelines.scripts.deployment.definition import Request
from pipelines.scripts.deployment.submit_line import FILES, PY_FILES, items, parse_line
from statestore.errors import InvalidInput

# With these, a cluster manager gives variables to a driver that it starts.
_DRIVER_VARIABLE = re.compile(r"spark\.(?:yarn\.appMasterEnv|kubernetes\.driverEnv)\.(?!PYSPARK_)(\w+)")
_URL = re.compile(r"\w[\w+.-]*:/")


def with_module(request: Request, module: str) -> Request:
    """The request for `python -m module`. Raises `InvalidInput`."""
    if not all(part.isidentifier() for part in module.split(".")):
        raise InvalidInput("not the name of a module", module=module[:200], hint="write it like shop.main")
    return replace(request, script=_directory(request) / module, entry=module)


def with_console_script(request: Request, name: str) -> Request | None:
    """The request for an installed console script. None if there is none of that name."""
    for distribution in metadata.distributions(path=[*import_roots(request), *sys.path]):
        for point in distribution.entry_points.select(group="console_scripts", name=name):
            return replace(request, script=_directory(request) / name, entry=f"{point.module}:{point.attr}")
    return None


def import_roots(request: Request) -> list[str]:
    """The absolute paths in the request's PYTHONPATH."""
    entries = filter(None, request.variables.get("PYTHONPATH", "").split(os.pathsep))
    return [str((_directory(request) / entry).resolve()) for entry in entries]


def with_submit_line(request: Request, line: str | Iterable[str]) -> Request:
    """The request with these options of `spark-submit`. Their local files are to be stored. Raises `InvalidInput`."""
    parsed = parse_line(line, _directory(request))
    parsed.require_valid()
    options = parsed.options
    py_files, urls = _files(options.pop(PY_FILES, ""), _directory(request))
    if urls:
        raise InvalidInput("--py-files takes no URL", hint="download the file, which is then stored with the script")
    files, urls = _files(options.pop(FILES, ""), _directory(request))
    if urls:
        options[FILES] = ",".join(urls)

    variables = {}
    if options.get("spark.submit.deployMode") == "cluster":
        matches = filter(None, map(_DRIVER_VARIABLE.fullmatch, list(options)))
        variables = {match[1]: options.pop(match[0]) for match in matches}
    return replace(
        request,
        py_files=(*request.py_files, *py_files),
        files=(*request.files, *files),
        variables={**variables, **request.variables},
        options=options,
        notices=tuple(parsed.notices),
    )


def _files(listed: str, directory: Path) -> tuple[list[Path], list[str]]:
    """The local paths in a list, with wildcards expanded, and its URLs."""
    paths: list[Path] = []
    urls = []
    for item in items(listed):
        name = re.sub(r"^(file|local):(//)?", "", item)
        if _URL.match(name):
            urls.append(item)
        elif found := [name] if (directory / name).exists() else sorted(glob(name, root_dir=directory)):
            paths += [(directory / each).resolve() for each in found]
        else:
            hint = "only YARN renames a file with #; copy it to that name" if "#" in name else ""
            raise InvalidInput("file does not exist", file=directory / name, hint=hint)
    return paths, urls


def _directory(request: Request) -> Path:
    return (request.directory or Path()).resolve()
