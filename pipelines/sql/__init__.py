"""The SQL front end: parses ksqlDB's dialect into syntax trees (`parser`), and plans those as `pipelines.plan` values."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from pipelines.sql.codes import Code
from pipelines.sql.error import SqlError
from pipelines.sql.parser.printer import print_tree
from pipelines.sql.parser.statements import Parsed, parse_script, parse_statement

if TYPE_CHECKING:
    from pipelines.sql.planner.pipeline import Pipeline, parse_pipeline

__all__ = ["Code", "Parsed", "Pipeline", "SqlError", "parse_pipeline", "parse_script", "parse_statement", "print_tree"]


def __getattr__(name: str) -> Any:
    # Code that only parses, or only needs the error codes, does not load the planner.
    if name in {"Pipeline", "parse_pipeline"}:
        return getattr(import_module("pipelines.sql.planner.pipeline"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
