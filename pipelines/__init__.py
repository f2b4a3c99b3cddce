"""Streaming pipelines: the SQL and PySpark front ends, the engine and the metastore."""

from pipelines.moved import MOVED
from statestore.runtime.aliases import alias_modules

alias_modules(MOVED)
