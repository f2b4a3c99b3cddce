"""Shows whether a script has changed its process since some moment."""

import os
import threading
from collections.abc import Sequence

import psutil
from pyspark.sql import SparkSession


class ProcessState:
    """This process's threads and children now, and all by which these sessions resolve a name or a path."""

    def __init__(self, sessions: Sequence[SparkSession]) -> None:
        self._sessions = list(dict.fromkeys(sessions))
        self._settings, self._running = self._settings_now(), _running_now()

    def still_holds(self) -> bool:
        """Whether nothing has been set or started since."""
        return _running_now() <= self._running and self._settings_now() == self._settings

    def _settings_now(self) -> list[object]:
        # The catalogs come first, because Delta's extension changes some settings when it is first used.
        names = [(each.catalog.currentCatalog(), each.catalog.currentDatabase()) for each in self._sessions]
        return [os.getcwd(), names, [each.conf.getAll for each in self._sessions]]


def _running_now() -> set[object]:
    return {*threading.enumerate(), *psutil.Process().children()}
