"""One spelling for the location of a folder or a table, by which writers and readers are matched."""

from __future__ import annotations

import posixpath
import re

URL = re.compile(r"([a-zA-Z][\w+.-]*):(?://([^/]*))?(.*)", re.DOTALL)


def normalized_location(location: str) -> str:
    """A URL without a login and without surplus slashes, and with `s3` for `s3a` and `s3n`. Empty if it is no URL."""
    if (url := URL.match(location)) is None:
        return ""
    scheme = re.sub(r"^s3[an]$", "s3", url[1].lower())
    # A login has a colon. Azure's `container@account` has none.
    host = re.sub(r".*:.*@", "", url[2] or "")
    folder = posixpath.normpath("/" + url[3].lstrip("/"))
    return f"{scheme}://{host}{folder.rstrip('/')}"
