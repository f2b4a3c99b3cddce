"""The tables that scripts read and write. Each format has a package, which only this one imports.

    formats   what each format can do. It loads no Spark
    base      `Table`, the interface of all formats
    open      opens a table, by its name if the script gives one
    sources   a table as the source or the static side of a query
    local     reads a table without Spark
    owner     who has written a commit
    marks     what a sink holds at a restore point
    summary   a table's columns, last commit and row count; `written` reads those of a query's tables, and
              `net_changes` the rows that one has gained and lost in a preview
    slices    the rows that a backfill replaces, by their `time_column`
    writes    what the appends of a `foreachBatch` function share
    arrow     writes Parquet files from Arrow, for a file sink or a Delta table
    calls     recognizes a script's calls that would change a table

A format's package has up to five parts: `table` implements the interface; `log` reads its commits; `append` makes a
function's append once; `replace` is for backfills, and `restore` for rewinds.
"""
