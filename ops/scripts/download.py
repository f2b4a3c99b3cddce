"""Downloads the files that a launch line names by URL, so that they are stored like local ones.

Spark fetches them, with the line's packages and properties. That takes a process of its own, because the script's JVM
must not start before the script does.
"""

import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

from ops.machine.environment import interpreter_environment
from ops.machine.jvm_output import filtered_child
from pipelines.config.settings import Settings
from pipelines.host.child import ChildEnded, Worker
from pipelines.scripts.deployment.bundle import read_file
from pipelines.scripts.deployment.definition import Request
from pipelines.scripts.deployment.variables import Secrets
from statestore.errors import InvalidInput


def with_downloads(request: Request, settings: Settings) -> Request:
    """The request with the contents of its remote files. Raises `RollforwardError`."""
    if not request.remote:
        return request
    variables = {name: value for name, value in request.variables.items() if name != "PYTHONPATH"}
    arguments, environment = (request, settings), interpreter_environment() | variables
    try:
        with filtered_child(f"{__name__}:Download", arguments, environment, directory=request.directory) as child:
            found: dict[Path, bytes] = child.result()
    except ChildEnded as ended:
        raise InvalidInput("the download ended early", exit_code=ended.exit_code, hint="see its output above") from None
    return replace(request, remote={}, contents={**request.contents, **found})


class Download(Worker):
    """The child process. It imports Spark late, because its parent imports this module too."""

    def __init__(self, request: Request, settings: Settings) -> None:
        self._request, self._settings = request, settings
        self._work = Path(tempfile.mkdtemp())

    def run(self) -> dict[Path, bytes]:
        from ops.scripts.inspect import jars_of
        from pipelines.script_runtime.hosting.context import ScriptContext
        from pipelines.spark.downloads import download

        request = self._request
        context = ScriptContext(
            *(self._settings, request.pipeline, self._work, Secrets()),
            jars=partial(jars_of, self._settings),
            archives=list,
            variables=list,
            # The script's own run gives the same ones.
            notice=lambda _text: None,
            options=request.options,
        )
        conf, contents = context.conf({}), {}
        for path, url in request.remote.items():
            target = self._work / "downloads" / path.name
            download(conf, url, target)
            contents[path] = read_file(target)
        return contents

    def close(self) -> None:
        from pipelines.spark import jvm

        jvm.discard(self._work)
