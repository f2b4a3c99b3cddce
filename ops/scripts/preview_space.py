"""The scratch space of a preview, and the processes that write to it."""

import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ops.machine.environment import Progress
from ops.machine.jvm_output import filtered_child
from ops.scripts.deploy import Inspecting
from ops.terminal.output import size
from pipelines.compare.preview.case import Pins, Place
from pipelines.config.home import in_home
from pipelines.config.settings import Settings
from pipelines.host.child import Child, ChildEnded
from pipelines.host.processes import remove_left
from statestore.errors import InvalidInput, Unavailable
from statestore.runtime.clock import Deadline, now_ms

_WORKER = "ops.scripts.preview_side:SideWorker"
_MEASURE_S = 1.0
# The pipelines that run on this machine need their disk.
_FREE_BYTES_MIN = 256 * 1024**2


class Space:
    """The folder of one preview, which holds at most `bytes_max`."""

    def __init__(self, folder: Path, bytes_max: int, pins: Pins, on_progress: Progress) -> None:
        self.folder = folder
        self._bytes_max, self.on_progress = bytes_max, on_progress
        self._place = Place(folder, folder, pins, now_ms())
        self._measured = Deadline(0)

    @contextmanager
    def side(
        self, name: str, script: Inspecting, hidden: Collection[str] = (), *, is_new: bool = False
    ) -> Iterator[Child]:
        """A process that runs the script as a part of the side with this name, without the `hidden` variables."""
        environment = {key: value for key, value in {**script.saved, **script.own}.items() if key not in hidden}
        arguments = script, replace(self._place, folder=self.folder / name), is_new
        request = script.request
        with filtered_child(
            _WORKER, arguments, environment, variables=request.variables, directory=request.directory
        ) as child:
            yield child

    def result(self, child: Child, *, is_quiet: bool = False) -> Any:
        """The answer of a side. Raises its error, or `Unavailable` if the space is used up meanwhile."""
        try:
            return child.result((lambda _step, _detail: None) if is_quiet else self.on_progress, self._require_room)
        except ChildEnded as ended:
            if ended.was_terminated:
                raise Unavailable("the preview was interrupted", hint="repeat the command") from None
            hint = "see its output above, or in the agent's log"
            raise InvalidInput("the script's process has ended early", exit_code=ended.exit_code, hint=hint) from None

    def _require_room(self) -> bool:
        if self._measured.has_passed:
            hint = "choose less input with --since"
            if _bytes_in(self.folder) > self._bytes_max:
                hint += ", or raise the setting preview_scratch_bytes"
                raise Unavailable("the preview needs more scratch space", limit=size(self._bytes_max), hint=hint)
            if shutil.disk_usage(self.folder).free < _FREE_BYTES_MIN:
                raise Unavailable(
                    "the disk with the preview's scratch space is nearly full", folder=self.folder, hint=hint
                )
            self._measured = Deadline(_MEASURE_S)
        return False


@contextmanager
def scratch_space(settings: Settings, pins: Pins, on_progress: Progress) -> Iterator[Space]:
    """A new space, which is removed afterwards. So are those that killed previews have left."""
    parent = in_home(settings.home, "preview").resolve()
    remove_left(parent)
    with TemporaryDirectory(dir=parent, suffix=f"-{os.getpid()}", ignore_cleanup_errors=True) as folder:
        yield Space(Path(folder), settings.preview_scratch_bytes, pins, on_progress)


def _bytes_in(folder: Path) -> int:
    total = 0
    for parent, _, names in folder.walk():
        for name in names:
            with suppress(FileNotFoundError):
                total += (parent / name).lstat().st_size
    return total
