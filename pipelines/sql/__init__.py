"""The SQL front end: ksqlDB's dialect becomes trees (`tree.py`), and these `pipelines.plan` values."""

from pipelines.sql.codes import Code
from pipelines.sql.error import SqlError
from pipelines.sql.parser.printer import print_tree
from pipelines.sql.parser.statements import Parsed, parse_script, parse_statement
from pipelines.sql.planner.pipeline import Pipeline, parse_pipeline

__all__ = ["Code", "Parsed", "Pipeline", "SqlError", "parse_pipeline", "parse_script", "parse_statement", "print_tree"]
