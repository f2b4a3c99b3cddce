"""The class data sharing archive of a driver's JVM. With it, a start takes about half the CPU time.

There is one file for each Java and Spark, and a second for the scripts that use Delta. Both extend the base archive of
Java's own classes. A short training run makes each in a process of its own, because the JVM writes it when it exits.

The JVM silently ignores an archive that does not fit, so a damaged file costs only time. An archive also stops fitting when
the same jars are installed again, since it records their modification times.

This module does not import Spark, because every command that starts a driver looks for the archive.
"""

import hashlib
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import structlog

from pipelines.config.settings import Settings
from pipelines.host.child_environment import child_environment

log = structlog.get_logger()
_TIMEOUT_S = 600.0
_TRAINING, _DELTA_TRAINING = "pipelines.engine.class_archive_job", "pipelines.tables.class_archive_job"
_SETTING = "ROLLFORWARD_CLASS_ARCHIVE"
_WORK_PREFIX = ".training-"
_BASE_ARCHIVE = "lib/server/classes.jsa"


def archive_path(settings: Settings, folder: Path) -> Path:
    """The path in `folder` of the JVM's class data sharing archive for this Java and Spark. It may not exist."""
    release = (settings.java_home / "release") if settings.java_home is not None else None
    java = release.read_text() if release is not None and release.exists() else str(settings.java_home)
    spark = find_spec("pyspark")
    assert spark is not None and spark.origin is not None
    # By path, since importing a package of those modules would load Spark.
    root = Path(__file__).parents[2]
    trained = [(root / f"{each.replace('.', '/')}.py").read_text() for each in (_TRAINING, _DELTA_TRAINING)]
    installation = _digest([java, metadata.version("pyspark"), spark.origin, trained])
    files = sorted(Path(spark.origin).with_name("jars").glob("*.jar"))
    if settings.java_home is not None:
        files += [*settings.java_home.glob(_BASE_ARCHIVE), *settings.java_home.glob("lib/modules")]
    # Whole seconds, as the JVM compares them, and as the layers of a container image keep them.
    modified = _digest([(file.name, int(file.stat().st_mtime)) for file in files])
    return folder / f"spark-{installation}-{modified}.jsa"


def delta_archive_path(archive: Path) -> Path:
    """The archive that has the classes of this one, and those of Delta and of streaming."""
    return archive.with_suffix(".delta.jsa")


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]


def archive_exists(archive: Path) -> bool:
    """Whether the JVM's class data sharing archive exists and is not empty, as release 0.1.0 left it on failure."""
    return archive.is_file() and archive.stat().st_size > 0


def remove_outdated(archive: Path) -> None:
    """Delete the archives that were made for the same Java and Spark before one of them was installed again."""
    installation = archive.stem.rpartition("-")[0]
    for other in archive.parent.glob(f"{installation}*.jsa"):
        if not other.name.startswith(f"{archive.stem}."):
            other.unlink(missing_ok=True)


def make_archive(settings: Settings, archive: Path, delta_jars: Sequence[Path] = ()) -> None:
    """Create the archive, or with `delta_jars` the one for Delta beside it, by a training run in a subprocess.

    A failure is logged and leaves no file. The caller excludes concurrent calls for one archive.
    """
    target = delta_archive_path(archive) if delta_jars else archive
    target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    prefix = f"{_WORK_PREFIX}{archive.stem}-"
    for abandoned in target.parent.glob(f"{prefix}*"):
        shutil.rmtree(abandoned, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix=prefix, dir=target.parent) as work:
        made = Path(work) / target.name
        command = [sys.executable, "-m", _DELTA_TRAINING if delta_jars else _TRAINING, str(made), *map(str, delta_jars)]
        # The training must not take executors from a cluster.
        environment = child_environment(
            ROLLFORWARD_JAVA_HOME=str(settings.java_home or ""), ROLLFORWARD_SPARK_MASTER="local[2]"
        )
        environment.pop(_SETTING, None)
        try:
            if settings.java_home is not None and not (settings.java_home / _BASE_ARCHIVE).exists():
                environment[_SETTING] = str(_own_base(settings.java_home, archive, Path(work)))
            subprocess.run(command, env=environment, check=True, capture_output=True, timeout=_TIMEOUT_S)
            made.replace(target)
        except (OSError, subprocess.SubprocessError) as error:
            output = (getattr(error, "stderr", None) or b"")[-1000:].decode(errors="replace")
            log.warning("cannot make the class archive; drivers start more slowly", error=str(error), output=output)


def _own_base(java_home: Path, archive: Path, work: Path) -> Path:
    """The base archive for a Java that comes without one, as the bundled one does. An archive records its base's path."""
    base = archive.with_suffix(".base.jsa")
    if not archive_exists(base):
        command = [str(java_home / "bin" / "java"), "-Xshare:dump", f"-XX:SharedArchiveFile={work / base.name}"]
        subprocess.run(command, check=True, capture_output=True, timeout=_TIMEOUT_S)
        (work / base.name).replace(base)
    return base
