"""Gives Spark's Python workers what a script has in the driver: its modules, data files and environment variables.

Variables travel inside Spark's serialized functions. They are not set as `spark.executorEnv`, which the master and the
workers log and show.
"""

import os
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from urllib.parse import unquote

import structlog
from pyspark import SparkContext, SparkFiles

from pipelines.script_runtime.hosting import program, stored_files
from pipelines.script_runtime.hosting.scratch_files import ScratchFiles
from pipelines.scripts.deployment.bundle import FILES, OWN, Bundle
from pipelines.scripts.deployment.time_zone import local_zone, use_zone
from statestore.errors import Unavailable

log = structlog.get_logger()
# The path of the script's archive on the driver's machine.
_ARCHIVE = "ROLLFORWARD_SCRIPT_ARCHIVE"
# In a preview, the folder of the side. Its workers must not change real files either.
SIDE_FOLDER = "ROLLFORWARD_SIDE_FOLDER"


def ship(context: SparkContext, archives: Sequence[Path], variables: Mapping[str, str] | None) -> None:
    """Send a script to the workers of a new context. `archives` are those that `program.unpack` returns.

    `variables` is None for local workers, which inherit the driver's environment.
    """
    assert context._python_includes is not None
    for archive in archives:
        context.addFile(str(archive))
        # Not addPyFile: in the driver, imports must not find a second copy of the code.
        context._python_includes.append(archive.name)
    context.environment[_ARCHIVE] = str(archives[0])
    bundle = Bundle.read(archives[0].read_bytes())
    files = _add_spark_files(bundle)
    if variables is None:
        return
    _send_to_jvms(context, _by_base_name(bundle, files), archives[0].parent / OWN)
    path = os.pathsep.join(dict.fromkeys((*bundle.roots, *bundle.libraries)))
    libraries = {"PYTHONPATH": path} if path else {}
    for name, value in {**variables, **libraries}.items():
        context.environment.setdefault(name, value)
    if edited := [name for name, data in files.items() if data != bundle.contents[FILES + name]]:
        log.warning(
            "files have changed since the deploy; machines without them use the stored copies until deploy --replace",
            files=edited,
        )


@cache
def enter() -> None:
    """Set up the script's modules and files in this Python worker, once Spark has fetched its archive.

    Raises `Unavailable` for any failure, which must not be taken for that of a record.
    """
    if _ARCHIVE not in os.environ:
        return
    archive, root = Path(os.environ[_ARCHIVE]), Path(SparkFiles.getRootDirectory()).absolute()
    try:
        use_zone(local_zone())
        bundle, folder = Bundle.read((root / archive.name).read_bytes()), root / archive.stem
        program.unpack_files(bundle, folder)
        _add_spark_files(bundle)
        program.use_stored(bundle, folder, [archive.parent])
        if SIDE_FOLDER in os.environ:
            ScratchFiles(Path(os.environ[SIDE_FOLDER])).guard_python()
    except Exception as error:
        raise Unavailable("a Spark worker cannot unpack the script", error=repr(error)) from None


def _add_spark_files(bundle: Bundle) -> Mapping[str, bytes]:
    """Put the `--files` where `SparkFiles.get` looks, which on a cluster is also the workers' working directory.

    `addFile` takes no folders on a cluster. Returns the files.
    """
    files, root = stored_files.given_files(bundle), Path(SparkFiles.getRootDirectory())
    for name, data in {**_by_base_name(bundle, files), **files}.items():
        if not (root / name).exists():
            program.write_file(root / name, data)
    return files


def _by_base_name(bundle: Bundle, files: Mapping[str, bytes]) -> dict[str, bytes]:
    """The `--files` that are no folders, under the names that `spark-submit` gives them."""
    nested = {Path(name).name: files[name] for name in bundle.nested_files}
    return nested | {name: data for name, data in files.items() if "/" not in name}


def _send_to_jvms(context: SparkContext, files: Mapping[str, bytes], folder: Path) -> None:
    """Have Spark fetch the files into each executor's working directory before any task, with or without Python."""
    add_file = context.addFile
    for name in files.keys() - {unquote(url).rpartition("/")[2] for url in context.listFiles}:
        program.write_file(folder / name, files[name])
        add_file((folder / name).absolute().as_uri())

    def add_once(path: str, recursive: bool = False) -> None:
        # Spark rejects a second path for a name, even with the same content.
        file = Path(path.removeprefix("file://"))
        if not (file.name in files and file.is_file() and file.read_bytes() == files[file.name]):
            add_file(path, recursive)

    vars(context)["addFile"] = add_once
