"""Finds the target of a command that Spark has analysed and run."""

from fnmatch import fnmatchcase
from typing import Any

from pyspark.sql import SparkSession

from pipelines.plan.refs import UNKNOWN_COMMAND, SinkKind, SinkRef
from pipelines.spark.errors import CALL_ERRORS
from pipelines.spark.java import items
from pipelines.spark.scala import is_instance
from pipelines.tables.calls.changes import quoted_name
from pipelines.tables.catalog import table_format
from pipelines.tables.delta.log import NOTE_OPTION

# The commands that leave the rows of all tables as they are. A name that ends with `*` stands for all that begin so.
_HARMLESS = (
    # They read, or change only the session.
    *("Show*", "Describe*", "ExplainCommand", "ListFilesCommand", "ListJarsCommand", "ListArchivesCommand"),
    *("SetCommand", "ResetCommand", "SetCatalogCommand", "SetCatalogAndNamespace", "SetNamespaceCommand"),
    *("SetPathCommand", "CreateVariable", "SetVariable", "DropVariable", "NoopCommand"),
    *("DeclareCursor", "OpenCursor", "FetchCursor", "CloseCursor"),
    *("AddJarsCommand", "AddFilesCommand", "AddArchivesCommand"),
    *("CacheTable", "CacheTableAsSelect", "UncacheTable", "ClearCacheCommand"),
    *("RefreshTable", "RefreshTableCommand", "RefreshResource", "RefreshFunctionCommand"),
    # Views and functions have no rows of their own.
    *("CreateViewCommand", "CreateTempViewUsing", "AlterViewAsCommand", "DropTempViewCommand", "DropView"),
    *("CreateFunctionCommand", "CreateSQLFunctionCommand", "DropFunctionCommand"),
    # They create something empty.
    *("CreateTable", "CreateTableCommand", "CreateDataSourceTableCommand", "CreateTableLike", "CreateTableLikeCommand"),
    *("CreateNamespace", "CreateDatabaseCommand"),
    # They add to a table's definition.
    *("AddColumns", "AlterTableAddColumnsCommand", "CommentOnTable", "CommentOnNamespace", "AlterTableClusterBy"),
    *(
        "SetTableProperties",
        "UnsetTableProperties",
        "AlterTableSetPropertiesCommand",
        "AlterTableUnsetPropertiesCommand",
    ),
    "AlterTableChangeColumnCommentsCommand",
    *("AlterTableAddConstraint", "AlterTableDropConstraint", "AddCheckConstraint", "AddConstraint", "DropConstraint"),
    # Maintenance.
    *("OptimizeTableCommand", "DeltaReorgTableCommand", "VacuumTableCommand", "DeltaGenerateCommand"),
    *("AnalyzeTableCommand", "AnalyzeTablesCommand", "AnalyzeColumnCommand", "AnalyzePartitionCommand"),
)
_CHANGES_COLUMNS = ("AlterColumns", "DropColumns", "RenameColumn", "ReplaceColumns")


def written_by(session: SparkSession, command: Any) -> SinkRef | None:
    """Where the command writes rows; None if it is known to write none. Any other has the format `UNKNOWN_COMMAND`."""
    kind = command.getClass().getSimpleName().removesuffix("$")
    if any(fnmatchcase(kind, each) for each in _HARMLESS):
        return None
    try:
        return _target_of(session, kind, command)
    except CALL_ERRORS:
        # Another version of a connector may have other fields.
        return _unknown(kind)


def has_own_note(command: Any) -> bool:
    """Whether it is a `DataFrame.write` whose options replace the session's note for its commit."""
    if is_instance(command, "execution.datasources.SaveIntoDataSourceCommand"):
        options = command.options()
    elif is_instance(command, "catalyst.plans.logical.AppendData"):
        options = command.writeOptions()
    else:
        return False
    return NOTE_OPTION in options.keys().mkString("\n").lower().splitlines()


def _target_of(session: SparkSession, kind: str, command: Any) -> SinkRef | None:
    match kind:
        case "MergeIntoCommand":
            return _delta(command.targetFileIndex().path())
        case "UpdateCommand":
            return _delta(command.tahoeFileIndex().path())
        case "DeleteCommand" | "DeltaInsertReplaceOnOrUsingCommand":
            return _delta(command.deltaLog().dataPath())
        case "RestoreTableCommand":
            return _delta(command.sourceTable().path())
        case "CloneTableCommand":
            return _delta(command.targetPath())
        case "CreateDeltaTableCommand":
            return _of_delta_definition(command)
        case "TruncateDeltaTableCommand":
            return _of_table(command.child().table())
        case "InsertIntoHadoopFsRelationCommand":
            return SinkRef(SinkKind.PATH, "files", command.outputPath().toString())
        case "SaveIntoDataSourceCommand":
            return _of_source(command.dataSource(), {pair._1().lower(): pair._2() for pair in items(command.options())})
        case "InsertIntoDataSourceCommand":
            return SinkRef(SinkKind.OTHER, command.logicalRelation().relation().getClass().getSimpleName())
        case "TruncateTableCommand":
            return SinkRef(SinkKind.TABLE, "table", command.tableName().quotedString())
        case "CreateTableAsSelect" | "ReplaceTableAsSelect" | "ReplaceTable":
            name = _name_of(command.name())
            return SinkRef(SinkKind.TABLE, table_format(session, name, "") or "table", name)
        case "DropTableCommand" if command.isView():
            return None
    is_of_table = kind in ("DeleteFromTable", "TruncateTable", *_CHANGES_COLUMNS)
    if is_of_table or is_instance(command, "catalyst.plans.logical.V2WriteCommand"):
        return _of_table(command.table().collectLeaves().head().table())
    return _unknown(kind)


def _unknown(kind: str) -> SinkRef:
    return SinkRef(SinkKind.OTHER, UNKNOWN_COMMAND, kind)


def _name_of(table: Any) -> str:
    # Delta's table builder runs its command before the name is resolved.
    if not table.resolved():
        return quoted_name(items(table.nameParts()))
    return quoted_name([table.catalog().name(), *table.identifier().namespace(), table.identifier().name()])


def _of_delta_definition(command: Any) -> SinkRef | None:
    """The target of a clone. CREATE TABLE LIKE has no query."""
    if command.query().isEmpty() and command.operation().toString() == "Create":
        return None
    return _delta(command.query().get().targetPath())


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
