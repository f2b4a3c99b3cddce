"""Planted bugs. Each changes the product for the rest of the process."""

from contextlib import contextmanager

from statestore.kafka.lost_requests import LostRequests
from statestore.kafka.producer import TransactionalProducer
from statestore.server.opening import TaskRecovery
from statestore.server.task import Task, TaskState
from tests.support.canary import sitecustomize as canaries


def _epoch_kept_after_a_lost_request():
    LostRequests.log = lambda *_: None


def _epoch_renewed_by_a_zombie():
    renew = TransactionalProducer.renew
    TransactionalProducer.renew = lambda producer, _require_owner=None: renew(producer)


def _standby_judged_by_its_checkpoint():
    TaskRecovery._has_followed_lost_commit = lambda *_: False


def _failed_joint_commit_taken_as_aborted():
    joining = Task.joining

    @contextmanager
    def still_running(task, **fields):
        try:
            with joining(task, **fields) as commit:
                yield commit
        finally:
            task.state = TaskState.RUNNING

    Task.joining = still_running
    Task._require_owner = lambda _: None


BUGS = {
    "joint-commit-assumed-aborted": _failed_joint_commit_taken_as_aborted,
    "standby-trusted": _standby_judged_by_its_checkpoint,
    "torn-transaction": _epoch_kept_after_a_lost_request,
    "zombie-renews": _epoch_renewed_by_a_zombie,
    "commit-record-outside": canaries._position_outside_of_the_transaction,
    "uncommitted-applied": canaries._uncommitted_batch_applied,
    "commit-while-staging": canaries._part_of_a_task_committed,
}
