"""Sorts the Spark configuration that a script asks for into what it gets, what the service overrides, and its jars."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from glob import glob
from importlib import metadata
from pathlib import Path

from pipelines.config import urls
from pipelines.scripts.deployment.definition import Packages
from pipelines.scripts.deployment.file_names import local_path
from pipelines.scripts.deployment.notices import ignored
from pipelines.scripts.deployment.submit_line import PACKAGES
from pipelines.spark_compat import DELTA_VERSION
from statestore.errors import InvalidInput

SCALA = "2.13"
_SPARK = metadata.version("pyspark")
_SPARK_LINE = ".".join(_SPARK.split(".")[:2])
DELTA_PACKAGE = f"io.delta:delta-spark_{_SPARK_LINE}_{SCALA}:{DELTA_VERSION}"
# `lake_packages.py` replaces these if they are for another Spark or Scala.
LAKE_PACKAGE = re.compile(
    r"(?P<name>delta-(?:spark|core)|iceberg-spark(?:-runtime|-extensions)?)"
    r"(?:[-_](?P<spark>\d+\.\d+))?_(?P<scala>2\.1\d)[-:](?P<version>\d+\.\d+)"
)
_CONNECTOR = re.compile(
    r"spark-(sql-kafka|streaming-kafka|token-provider-kafka)-0-\d+.*|kafka-clients.*|commons-pool2.*"
)
_AVRO = re.compile(r"spark-avro_.*")
_SCALA_SUFFIX = re.compile(r"_(2\.1[0-2]|3)(?=$|-)")
_JARS = Path(str(metadata.distribution("pyspark").locate_file("pyspark/jars")))
_INCLUDED_GROUPS = ("org.apache.spark", "org.scala-lang")
_MODULE_JAR = re.compile(r"(?:org\.apache\.spark_|org\.scala-lang_)?((?:spark|scala)-[a-z-]+?)(?:_[\d.]+)?-\d.*\.jar")
# The service decides where Spark runs, and our jobs must run each task once, in our own Python workers.
_SERVICE = re.compile(
    r"spark\.(master|remote|api\.mode|submit\.deployMode|speculation|task\.maxFailures|scheduler\.mode|local\.dir"
    r"|driver\.(host|bindAddress|defaultJavaOptions)|ui\.enabled|pyspark\.(driver\.)?python|python\.daemon\.module)"
)
_ON_THE_LINE = "; with --packages, it replaces the one in the code"
_JAR_LISTS = ("spark.jars", "spark.driver.extraClassPath", "spark.executor.extraClassPath")
_UNITY_CATALOG = ("io.unitycatalog:unitycatalog-client", "io.unitycatalog:unitycatalog-hadoop")
_PACKAGE_LISTS = ("spark.jars.packages", "spark.jars.repositories", "spark.jars.excludes")


@dataclass
class SparkOptions:
    """A script's Spark configuration, sorted: `options` go to Spark as they are, `jars` are paths or URLs, and
    `notices` say what was overridden.
    """

    options: dict[str, str] = field(default_factory=dict, repr=False)
    packages: Packages = field(default_factory=Packages)
    jars: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


def sort_options(asked: Mapping[str, str], service: Mapping[str, str]) -> SparkOptions:
    """Sort the options that a script asks for into those it gets, its jars and packages, and those that are overridden.

    `service` is the configuration that the service would use by itself. Raises `InvalidInput` for a jar that cannot
    work.
    """
    found = SparkOptions()
    for name, value in asked.items():
        if _SERVICE.fullmatch(name):
            if value.lower() != service.get(name, "").lower():
                instead = f"`{service[name]}`" if name in service and "JavaOptions" not in name else "its own value"
                found.notices.append(ignored(name, f"the service uses {instead}"))
        elif name.startswith("spark.yarn."):
            found.notices.append(ignored(name, "the service does not use YARN"))
            found.options[name] = value
        elif name.startswith("spark.jars.") and name not in _PACKAGE_LISTS:
            found.notices.append(ignored(name, "Maven resolves packages, with ~/.m2/settings.xml"))
        elif name not in (*_JAR_LISTS, *_PACKAGE_LISTS):
            found.options[name] = value
    coordinates = [kept for each in _items(asked, "spark.jars.packages") if (kept := _package(each, found.notices))]
    repositories = _items(asked, "spark.jars.repositories")
    if any(map(urls.has_login, repositories)):
        raise InvalidInput(
            "spark.jars.repositories must not contain a password", hint="name the repository in ~/.m2/settings.xml"
        )
    found.packages = Packages(tuple(dict.fromkeys(coordinates)), repositories, _items(asked, "spark.jars.excludes"))
    found.jars = list(dict.fromkeys(_jars(asked, found.notices)))
    return found


def with_replacements(asked: Mapping[str, str], preferred: Mapping[str, str], notices: list[str]) -> dict[str, str]:
    """The properties with each package replaced by the one of its name in `preferred`, whatever their Scala versions."""
    theirs = _items(preferred, PACKAGES)
    by_name = {_package_name(each): each for each in theirs}
    chosen = {old: old if old in theirs else by_name.get(_package_name(old), old) for old in _items(asked, PACKAGES)}
    notices += [f"{old} is replaced by {new}" for old, new in chosen.items() if old != new]
    return {**asked, PACKAGES: ",".join(dict.fromkeys(chosen.values()))} if chosen else dict(asked)


def _package_name(coordinate: str) -> str:
    return re.sub(r"_(2\.1\d|3)(?=$|-)", "", coordinate.rpartition(":")[0])


def named_jars(asked: Mapping[str, str]) -> list[str]:
    """The coordinates, paths and URLs of all packages and jars in these properties."""
    return [each for name in (PACKAGES, *_JAR_LISTS) for each in _items(asked, name)]


def _items(asked: Mapping[str, str], name: str) -> tuple[str, ...]:
    separator = r"[,:](?!/{2})" if name.endswith("ClassPath") else ","
    return tuple(filter(None, (each.strip() for each in re.split(separator, asked.get(name, "")))))


def _package(coordinate: str, notices: list[str]) -> str | None:
    """Return the Maven coordinate to download for a script's requested package, whose version may be corrected.

    Returns None if Rollforward or PySpark already includes the package.
    """
    group, name, version = [*coordinate.split(":", 2), "", ""][:3]
    if _CONNECTOR.fullmatch(name) or _AVRO.fullmatch(name):
        notices.append(_supplied(coordinate))
        return None
    if _is_included(coordinate):
        notices.append(_included(coordinate))
        return None
    if _SCALA_SUFFIX.search(name) and not LAKE_PACKAGE.search(coordinate):
        name = _SCALA_SUFFIX.sub(f"_{SCALA}", name)
        right = {
            "org.apache.spark": f"{group}:{name}:{_SPARK}",
            "io.delta": DELTA_PACKAGE,
        }
        raise _other_scala(
            coordinate, right.get(group, f"{group}:{name}, in a release for Spark {_SPARK_LINE}") + _ON_THE_LINE
        )
    if (group, name) == ("org.apache.hadoop", "hadoop-aws") and version != (hadoop := _hadoop_version()):
        notices.append(f"{coordinate} is replaced by version {hadoop}, which matches Spark's Hadoop")
        return f"{group}:{name}:{hadoop}"
    return coordinate


def _supplied(jar: str) -> str:
    what = "the Avro module" if _AVRO.search(jar) else "the Kafka connector"
    return ignored(jar, f"the service supplies {what} for Spark {_SPARK}")


def _included(jar: str) -> str:
    return ignored(jar, f"Spark {_SPARK} includes it")


def without_included(packages: Packages) -> Packages:
    """Drop the Maven packages that PySpark already includes. Earlier releases resolved those like any other."""
    return replace(packages, coordinates=tuple(each for each in packages.coordinates if not _is_included(each)))


def without_added_excludes(stored: Packages, asked: Packages) -> Packages:
    """Drop the exclusions that 0.8.0 stored after the script's own, if it replaced Delta's package on Spark 4.3."""
    return replace(stored, excludes=asked.excludes) if stored.excludes == (*asked.excludes, *_UNITY_CATALOG) else stored


def _is_included(coordinate: str) -> bool:
    group, name = [*coordinate.split(":"), ""][:2]
    return group in _INCLUDED_GROUPS and _SCALA_SUFFIX.sub("", name).removesuffix(f"_{SCALA}") in _modules()


@cache
def _modules() -> frozenset[str]:
    """The modules of Spark and Scala that come with PySpark, without their versions."""
    return frozenset(found[1] for jar in _JARS.iterdir() if (found := _MODULE_JAR.fullmatch(jar.name)))


def _hadoop_version() -> str:
    jar = next(_JARS.glob("hadoop-client-api-*.jar"))
    return jar.stem.removeprefix("hadoop-client-api-")


def _jars(asked: Mapping[str, str], notices: list[str]) -> Iterator[str]:
    for entry in (entry for name in _JAR_LISTS for entry in _items(asked, name)):
        path = local_path(entry)
        is_remote = "://" in path
        for jar in sorted(glob(path)) if "*" in path and not is_remote else [path]:
            # Ivy puts the group before the name of a jar that it has downloaded.
            name = Path(jar).name
            if _CONNECTOR.search(name) or _AVRO.search(name):
                notices.append(_supplied(name))
            elif (module := _MODULE_JAR.fullmatch(name)) and module[1] in _modules():
                notices.append(_included(name))
            elif _SCALA_SUFFIX.search(name) and LAKE_PACKAGE.search(name):
                yield jar
            elif _SCALA_SUFFIX.search(name):
                artifact = name[: next(_SCALA_SUFFIX.finditer(name)).start()]
                raise _other_scala(name, f"{artifact}_{SCALA}, in a release for Spark {_SPARK_LINE}")
            elif is_remote:
                yield jar
            elif Path(jar).exists():
                yield str(Path(jar).resolve())
            else:
                notices.append(f"the jar {jar} does not exist on this machine and is left out")


def _other_scala(jar: str, right: str) -> InvalidInput:
    return InvalidInput(
        f"the script names a jar for another Scala version; Spark {_SPARK} runs on Scala {SCALA}",
        jar=jar,
        hint=f"use {right}",
    )
