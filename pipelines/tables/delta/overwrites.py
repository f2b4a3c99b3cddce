"""Finds the commits of a function that replace part of a Delta table. Their result depends on where its batches end."""

import json
import re
from collections.abc import Mapping

from pipelines.tables.delta.commit import Commit

_CREATING = ("CREATE TABLE AS SELECT", "CREATE OR REPLACE TABLE AS SELECT", "REPLACE TABLE AS SELECT")
# The operations that append, change rows one by one, or replace all of them.
_NEVER_PARTIAL = frozenset(
    {
        "STREAMING UPDATE",
        "UPDATE",
        "DELETE",
        "TRUNCATE",
        "RESTORE",
        "CLONE",
        "CREATE OR REPLACE TABLE",
        "REPLACE TABLE",
    }
)
_DYNAMIC = "isDynamicPartitionOverwrite"
# The parameters of an overwrite that do not narrow it to some rows.
_WHOLE = frozenset(
    {
        "mode",
        "partitionBy",
        "clusterBy",
        "description",
        "properties",
        "isManaged",
        "isV1SaveAsTableOverwrite",
        "canMergeSchema",
        "canOverwriteSchema",
        _DYNAMIC,
    }
)
# An earlier release of Delta may not record that an overwrite was dynamic.
_RECORDS_DYNAMIC = (4, 4)
_RELEASE = re.compile(r"Delta-Lake/(\d+)\.(\d+)")


def first_partial_overwrite(commits: Mapping[int, Commit]) -> int | None:
    """The first version that overwrites part of the table, given a function's commits that change rows, in order."""
    deletion = None
    for version, commit in commits.items():
        if _is_append(commit):
            # Together, the two commits are an overwrite.
            if deletion is not None:
                return deletion
        elif _is_partial(commit):
            return version
        deletion = version if _is_partial_deletion(commit) else None
    return None


def _is_partial_deletion(commit: Commit) -> bool:
    if commit.operation == "MERGE":
        return any(
            each["actionType"] == "delete" for each in json.loads(commit.parameters.get("matchedPredicates", "[]"))
        )
    return commit.operation == "DELETE" and commit.parameters.get("predicate") not in ("[]", '["true"]')


def _is_append(commit: Commit) -> bool:
    return commit.operation == "WRITE" and commit.parameters.get("mode") in ("Append", "ErrorIfExists", "Ignore")


def _is_partial(commit: Commit) -> bool:
    if commit.operation == "MERGE":
        # Such a clause reaches the rows that the batch lacks.
        clauses = json.loads(commit.parameters.get("notMatchedBySourcePredicates", "[]"))
        return any("predicate" in each for each in clauses)
    if commit.operation not in ("WRITE", *_CREATING):
        return commit.operation not in _NEVER_PARTIAL
    if not _WHOLE.issuperset(name for name, value in commit.parameters.items() if value is not None):
        return True
    release = _RELEASE.search(commit.engine)
    is_recorded = release is not None and tuple(map(int, release.groups())) >= _RECORDS_DYNAMIC
    may_be_dynamic = str(commit.parameters.get(_DYNAMIC, not is_recorded)).lower() == "true"
    return may_be_dynamic and commit.has_partitions
