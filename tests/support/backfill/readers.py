"""Definitions of scripts that write a table or stream from one."""

from pipelines.metastore.pipeline_body import empty_body
from pipelines.metastore.registry import definition_of
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script


def script_body(name, **fields):
    """A pipeline's stored definition, with one query that has these fields."""
    record = QueryRecord(name, SPARK, "", "", "", "", "", **fields)
    return {**empty_body(deployed_at=1.0), "script": Script("job.py", "c" * 64, queries=(record,)).to_json()}


def reader_body(location, option=""):
    """That of the query `silver`, which streams from `location`. An `option` of None has not been reported."""
    reported = () if option is None else ((location, option),)
    return script_body("silver", sources=(("table", location),), change_options=reported)


def reader_pipeline(location, option=""):
    return definition_of("down", reader_body(location, option), None)
