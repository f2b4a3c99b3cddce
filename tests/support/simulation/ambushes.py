"""Faults that are aimed at the narrowest windows of the protocol, which chance alone would seldom hit.

An ambush is a list of (fault, failpoints). Each strikes the next process that reaches one of its points, and arms the next.
"""

from tests.support.simulation.faults import ABORT, DISK_ERROR, KILL, KILL_SERVER, LOST_COMMIT_REPLY, RIVAL, ZOMBIE

_PARTLY_COMMITTED = ["commit.committed"]
_WITHIN_BATCH = ["commit.committed", "driver.all-committed", "driver.job-done", "driver.planned", "apply.written"]
_OWNING = [
    "driver.before-own",
    "InitProducerId",
    "AddPartitionsToTxn",
    "EndTxn",
    "driver.owned",
    "own.before-init",
    "own.after-init",
]
_DELIVERING = ["before-write", "listing", "creating", "created", "claimed", "uploaded", "written"]
_REWRITING = [
    [(KILL, ["rewrite.between-stages", "rewrite.before-commit"])],
    [(RIVAL, ["rewrite.owned", "rewrite.opened", "rewrite.before-commit"])],
    [],
]
_BY_OPERATION = {
    "rescale": [
        [(RIVAL, ["generation.retired"])],
        [(RIVAL, ["generation.loaded", "generation.retired", "generation.switched"])],
        [(KILL, ["generation.loaded", "generation.retired", "generation.switched", "generation.before-rename"])],
        [(KILL, _PARTLY_COMMITTED)],
    ],
    "rewind": _REWRITING,
    "restore": [*_REWRITING, [(KILL, ["rewrite.points-undone", "rewrite.committed"])]],
    "reset": _REWRITING,
    "replace": [
        [(KILL, ["rewrite.between-stages"])],
        [(KILL, ["rewrite.between-stages", "undelivered.rolled-back"])],
        [],
    ],
}
_ANY_TIME = [
    [(KILL, _PARTLY_COMMITTED), (KILL, ["driver.planned"])],
    [(KILL, _WITHIN_BATCH), (KILL, _WITHIN_BATCH)],
    [(KILL, _WITHIN_BATCH), (ABORT, ["driver.planned"])],
    [
        (DISK_ERROR, ["apply.before-write"]),
        (DISK_ERROR, ["recover.before-replay", "recover.in-replay", "load.in-build"]),
    ],
    [(KILL_SERVER, _WITHIN_BATCH)],
    [(KILL, _WITHIN_BATCH), (RIVAL, _OWNING)],
    [(KILL, _WITHIN_BATCH), (ZOMBIE, _OWNING)],
    [(ZOMBIE, ["driver.before-plan", "driver.before-done-commit", "commit.before-begin", "commit.position-sent"])],
    [],
]
_JOINT = ["joint.joined", "commit.delivered", "commit.position-sent", "commit.committed", "apply.written"]
_LEAVING = ["leave.servers-started", "leave.closed", "leave.opened"]
_IN_DRIVER = [
    [(LOST_COMMIT_REPLY, ["joint.joined"])],
    [(LOST_COMMIT_REPLY, ["joint.joined"]), (KILL, ["joint.in-doubt"])],
    [(LOST_COMMIT_REPLY, ["joint.joined"]), (ZOMBIE, ["joint.in-doubt", "renew.before-init"])],
    [(ZOMBIE, _JOINT)],
    [(RIVAL, _JOINT)],
    [(KILL, _LEAVING)],
    [(KILL_SERVER, _LEAVING)],
    [(ZOMBIE, _LEAVING)],
]
_AT_SINK = [[(fault, [f"delivery.{step}" for step in _DELIVERING])] for fault in (KILL, ZOMBIE, ZOMBIE)] + [
    [(KILL, ["delivery.written"])]
]


def draw(random, operation, *, has_sink, may_embed):
    """Choose an ambush for a round with this operation, and one point for each of its faults."""
    ambushes = _BY_OPERATION.get(operation, _ANY_TIME + _AT_SINK * 2 * has_sink + _IN_DRIVER * may_embed)
    return [(fault, random.choice(points)) for fault, points in random.choice(ambushes)]
