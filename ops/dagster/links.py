"""The entries of a job asset that lead to its revisions, and back to an earlier one."""

import dagster as dg

from ops.dagster import markdown
from ops.dagster.deployed import Deployed
from ops.observability.launchpad import REWIND_JOB, REWIND_OP, launchpad_link, revert_link, undo_link
from ops.rescaling.pending import REWIND
from ops.undo.progress import UndoProgress
from pipelines.metastore.revisions import Revision, way_back


def undo_entry(pipeline: Deployed, progress: UndoProgress | None) -> dg.MarkdownMetadataValue | None:
    """Links to a running undo, or to the previews of finishing one or of undoing the last deploy. None if there is none."""
    run = f"[its run](/runs/{progress.run_id})" if progress is not None and progress.run_id else ""
    if progress is not None and progress.is_running:
        return dg.MetadataValue.md(f"An undo is at {progress.text}." + (run and f" Follow {run}."))
    if pipeline.pending is not None and pipeline.pending.operation == REWIND:
        finish = launchpad_link(REWIND_JOB, REWIND_OP, {"pipeline": pipeline.name})
        condition = ", if its run or command has ended" if progress is None else run and f", or see {run}"
        return dg.MetadataValue.md(f"[Finish the rewind]({finish}){condition}.")
    if (previous := way_back(pipeline.revisions)) is None:
        return None
    number = pipeline.revisions[-1].number
    undo, stop = undo_link(pipeline.name, number), undo_link(pipeline.name, number, stops=True)
    return dg.MetadataValue.md(
        f"[Undo revision {number}]({undo}) with its results, after a preview. [Stop and preview]({stop}), so that it "
        f"writes no more. Or [Revert]({revert_link(pipeline.name, previous.number)}) only the code."
    )


def revisions_entry(pipeline: Deployed) -> dg.MarkdownMetadataValue:
    """The kept revisions, newest first."""
    rows = [(each.number, each.time_text, _version(each)) for each in reversed(pipeline.revisions)]
    return dg.MetadataValue.md(markdown.table(("number", "time", "version"), rows))


def commit_link(revision: Revision, text: str) -> markdown.Link | None:
    """A link with this text to the revision's git commit, if its page is known."""
    return markdown.Link(text, revision.git.url) if revision.git is not None and revision.git.url else None


def _version(revision: Revision) -> markdown.Link | str:
    return commit_link(revision, revision.summary) or revision.summary
