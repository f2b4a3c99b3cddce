"""Decides which of the product's errors a history's faults explain. Any other breaks a guarantee."""

import re
import traceback

from statestore.errors import Fenced, InvalidConfig, InvariantBroken, TaskCorrupted, Unavailable, Unrecoverable
from statestore.kafka.producer import ProducerFatal, TransactionAborted
from statestore.rocks.errors import LockHeld
from statestore.timetravel.task_version import OutOfReach
from tests.support.simulation.faults import DISK_ERROR, QUOTA
from tests.support.simulation.programs import Driver
from tests.support.simulation.trace import require
from tests.support.simulation.workloads.script import KEPT_ROWS

# A restart gets past these.
_TEMPORARY = (Unavailable, ProducerFatal, TransactionAborted, LockHeld)
# Recovery survives these, so without this list it would hide a bug that causes them.
_DAMAGE = ("corrupt", "diverged", "does not match", "is ahead", "are ahead", "cannot be used", "unusable", "has lost")
_BUGS = ("AssertionError", "AttributeError", "IndexError", "InvariantBroken", "KeyError", "NameError", "TypeError")


def check_exit(history, program):
    if program.error is not None and not _is_explained(history, program, program.error):
        require(False, f"{program.process.name} has failed:\n{''.join(traceback.format_exception(program.error))}")


def _is_explained(history, program, error):
    if not history.has_begun_faults and history.faults.struck.keys() <= {QUOTA}:
        return False
    is_outdated = isinstance(program, Driver) and program.row.generation != history.metastore.row.generation
    if isinstance(error, Fenced):
        return is_outdated or any(log.owner is not program for log in history.ledger.logs)
    if isinstance(error, InvariantBroken):
        return "out of step" in error.message and history.had_rivals
    if isinstance(error, Unrecoverable) and history.disaster.may_stop():
        history.disaster.has_stopped = True
        return True
    if isinstance(error, Unrecoverable):
        return is_outdated or ("must be finished by the version" in error.message and history.had_rivals)
    if isinstance(error, OutOfReach):
        if not (history.ledger.has_lost_rollback_point or history.disaster.has_struck):
            return False
        if not history.ledger.is_half_rewritten:
            history.operator.must_keep_rows = True
            return True
        # Only a reset gets past this.
        history.faults.count("interrupted rollback whose history is gone")
        history.disaster.has_stopped = True
        return True
    if isinstance(error, TaskCorrupted):
        return history.faults.struck[DISK_ERROR] > 0 and not isinstance(program, Driver)
    if isinstance(error, InvalidConfig):
        return "the sink cannot be used" in error.message and "object storage" in str(error)
    return isinstance(error, _TEMPORARY)


def check_log(history, level, fields):
    if fields["event"].startswith("warm-up"):
        # It fails in a harmless way while a task has no server.
        return
    text = " ".join(str(fields.get(name, "")) for name in ("event", "reason", "error"))
    text = text.replace("marked as corrupt, or was not verified", "")
    if not (history.disaster.has_struck or history.faults.has_damaged):
        require(not any(word in text for word in _DAMAGE), f"damage is reported without a cause: {text}")
    if not history.has_begun_faults and not history.faults.struck and "error" in fields:
        require("poison" in text, f"something has failed without a fault: {text}")
    if fields["event"] == "recovery planned":
        _check_rejections(history, " ".join(fields["ways"]))
    if fields["event"] == KEPT_ROWS:
        require(history.operator.has_kept_rows, "old rows are kept without --keep-undelivered")
        require(history.ledger.has_lost_rollback_point or history.disaster.has_struck, f"a rollback has failed: {text}")
    require(level != "exception" and not any(name in text for name in _BUGS), f"an unexpected error is logged: {text}")


def _check_rejections(history, ways):
    """A recovery rejects a store or a snapshot only for a true reason. It may be the only copy that is left."""
    is_rescaled, is_disaster = history.metastore.row.generation > 0, history.disaster.has_struck
    is_possible = {
        "snapshot (belongs|was taken|has no)|format version|age is unknown": False,
        "local store (belongs|was written)": is_rescaled,
        "tombstone retention": history.has_short_retention,
        "changelog starts after|were deleted|diverged": is_disaster,
        "(?<!snapshot )is ahead": is_disaster or history.had_rivals,
        # The owner may commit and take a snapshot after a standby has read its commit record.
        "snapshot is ahead": is_disaster or history.had_rivals or history.is_in_standby_round(),
        "does not match|checksum after replay": is_disaster or history.faults.has_damaged,
    }
    for reason, may_hold in is_possible.items():
        require(may_hold or not re.search(reason, ways), f"a recovery has a wrong reason: {ways}")
