"""Finds the target of a command that Spark has analysed and run."""

from __future__ import annotations

from typing import Any

from pyspark.sql import SparkSession

from pipelines.plan.refs import SinkKind, SinkRef
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.java import items
from pipelines.spark.scala import is_instance
from pipelines.tables.calls.changes import quoted_name
from pipelines.tables.catalog import table_format


def written_by(session: SparkSession, command: Any) -> SinkRef | None:
    """Where the command writes rows; None if it writes none, as OPTIMIZE, VACUUM and most DDL."""
    kind = command.getClass().getSimpleName()
    try:
        return _of_delta(kind, command) or _of_spark(session, kind, command)
    except CALL_ERRORS:
        # Another version of a connector may have other fields.
        return SinkRef(SinkKind.OTHER, kind)


def _of_delta(kind: str, command: Any) -> SinkRef | None:
    match kind:
        case "MergeIntoCommand":
            return _delta(command.targetFileIndex().path())
        case "UpdateCommand":
            return _delta(command.tahoeFileIndex().path())
        case "DeleteCommand":
            return _delta(command.deltaLog().dataPath())
        case "RestoreTableCommand":
            return _delta(command.sourceTable().path())
        case "CloneTableCommand":
            return _delta(command.targetPath())
    return None


def _of_spark(session: SparkSession, kind: str, command: Any) -> SinkRef | None:
    match kind:
        case "InsertIntoHadoopFsRelationCommand":
            return SinkRef(SinkKind.PATH, "files", command.outputPath().toString())
        case "SaveIntoDataSourceCommand":
            return _of_source(command.dataSource(), {pair._1().lower(): pair._2() for pair in items(command.options())})
        case "InsertIntoDataSourceCommand":
            return SinkRef(SinkKind.OTHER, command.logicalRelation().relation().getClass().getSimpleName())
        case "TruncateTableCommand":
            return SinkRef(SinkKind.TABLE, "table", command.tableName().quotedString())
        case "CreateTableAsSelect" | "ReplaceTableAsSelect":
            created = command.name().identifier()
            name = quoted_name([command.name().catalog().name(), *created.namespace(), created.name()])
            return SinkRef(SinkKind.TABLE, table_format(session, name, "") or "table", name)
    if kind in ("DeleteFromTable", "TruncateTable") or is_instance(command, "catalyst.plans.logical.V2WriteCommand"):
        return _of_table(command.table().collectLeaves().head().table())
    return None


def _of_source(source: Any, options: dict[str, str]) -> SinkRef:
    name = (
        source.shortName() if is_instance(source, "sources.DataSourceRegister") else source.getClass().getSimpleName()
    )
    if "path" in options:
        return SinkRef(SinkKind.PATH, name, options["path"])
    return SinkRef(SinkKind.OTHER, name, options.get("dbtable") or options.get("topic", ""))


def _of_table(table: Any) -> SinkRef | None:
    if table.getClass().getSimpleName() == "DeltaTableV2":
        return _delta(table.path())
    # The command that creates a staged table is listed too.
    if is_instance(table, "connector.catalog.StagedTable") or table.name() in ("noop-table", "console"):
        return None
    return SinkRef(SinkKind.OTHER, "table", table.name())


def _delta(path: Any) -> SinkRef:
    return SinkRef(SinkKind.PATH, "delta", path.toString())
