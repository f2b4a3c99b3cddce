"""Intercepts the calls from Python to Hadoop's file systems that delete or look for a path. All pass through Py4J."""

import os
import re
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from py4j.java_gateway import JavaMember, JavaObject, is_instance_of
from pyspark import SparkContext

_DELETING = re.compile(r"delete\w*|fullyDelete\w*|rename|moveTo\w*Trash")
_TESTING = ("exists", "isDirectory")
_PATH, _FILE, _FILE_SYSTEM = "org.apache.hadoop.fs.Path", "java.io.File", "org.apache.hadoop.fs.FileSystem"
# Gets a call's method, its arguments, the frame that makes it, and a function that runs it. To take the call over, it
# returns a function that makes the result.
Substitute = Callable[[JavaMember, tuple[Any, ...], FrameType, Callable[[], Any]], Callable[[], Any] | None]


def intercept_file_calls(
    caller_of_interest: Callable[[], FrameType | None],
    skips_deletion: Callable[[str, bool, FrameType, bool], bool],
    on_missing: Callable[[str, FrameType], None],
    substitute: Substitute,
) -> None:
    """From now on, pass such calls to `skips_deletion` and `on_missing` if the first function finds their caller.

    Both get a local path or a URL, and `skips_deletion` also whether that exists, and whether the method is a
    `FileSystem`'s own. Renaming a folder counts as deleting. `substitute` first gets every call to the JVM.
    """
    call = JavaMember.__call__

    def intercepted(member: JavaMember, *arguments: Any) -> Any:
        if result := substitute(member, arguments, sys._getframe(1), partial(call, member, *arguments)):
            return result()
        caller = caller_of_interest() if member.name in _TESTING or _DELETING.fullmatch(member.name) else None
        if caller is None or (path := _path_among(arguments)) is None:
            return call(member, *arguments)
        files = _file_system(member, path)
        location = comparable(files.makeQualified(path).toString())
        if member.name in _TESTING:
            if not files.exists(path):
                on_missing(location, caller)
        elif skips_deletion(location, files.exists(path), caller, _is_of_file_system(member)):
            return True
        return call(member, *arguments)

    JavaMember.__call__ = intercepted


def comparable(url: str) -> str:
    """One spelling for a location: the real path of a local file, or else the URL without a login."""
    if url.startswith("file:"):
        return os.path.realpath("/" + url.removeprefix("file:").lstrip("/"))
    return re.sub(r"//[^/]*:[^/]*@", "//", re.sub(r"^s3[an]:", "s3:", url)).rstrip("/")


def _path_among(arguments: tuple[Any, ...]) -> Any:
    java: Any = SparkContext._jvm
    for each in arguments:
        kind = each.getClass().getName() if isinstance(each, JavaObject) else ""
        if kind in (_PATH, _FILE):
            return each if kind == _PATH else java.org.apache.hadoop.fs.Path(each.toURI())
    return None


def _is_of_file_system(member: JavaMember) -> bool:
    return isinstance(member.container, JavaObject) and is_instance_of(
        SparkContext._gateway, member.container, _FILE_SYSTEM
    )


def _file_system(member: JavaMember, path: Any) -> Any:
    if _is_of_file_system(member):
        return member.container
    return path.getFileSystem(SparkContext.getOrCreate()._jsc.hadoopConfiguration())
