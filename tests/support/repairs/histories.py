"""Draws histories: some queries, a revision with a bug in some of them, and a way to repair that."""

import random
from dataclasses import dataclass, field, replace

from tests.support.repairs.shapes import (
    ADD,
    ADDS_COLUMN,
    APPEND,
    BACKFILL,
    DELTA,
    DROPS,
    FILES,
    HOUR_S,
    REPARTITIONS,
    RETYPES,
    REWIND,
    SCALES,
    SHAPES,
    SHOPS,
    Record,
)

USUAL_SEEDS, NIGHTLY_SEEDS = "1419", "62,364,512,688,695,769,824,904,919,1387,1529,3615,4758,6142"
# 2026-03-01T00:00 UTC. Hours are counted from here.
START_S = 1_772_323_200
# After the good rounds, a watermark has closed the first of these hours, and not the second, which is complete.
CLOSED_HOUR, OPEN_HOUR = 0, 1
ROUNDS = 5


@dataclass(frozen=True)
class History:
    """The second revision gives the `culprits` the `bug`. Each round of input is an hour's worth of records.

    backfilled: the query and the hour of a backfill under that revision, if it has one.
    reverts: a rewind brings the first revision back. Otherwise, a third one has been deployed to fix the bug.
    is_stopped: the pipeline is stopped before a rewind.
    redefinitions: what that revision also does to the definitions of some culprits' tables, as pairs.
    linked: the readers that name their source through a symbolic link.
    shared: the culprits to whose tables another program appends during the incident. Someone then compacts them.
    promised: the culprits whose tables only the rewind declares.
    """

    shapes: tuple[str, ...]
    culprits: tuple[str, ...]
    bug: str
    repair: str
    backfilled: tuple[str, int] | None
    reverts: bool
    is_stopped: bool
    rounds: tuple[tuple[Record, ...], ...] = field(repr=False)
    redefinitions: tuple[tuple[str, str], ...] = ()
    linked: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()
    promised: tuple[str, ...] = ()

    @property
    def queries(self):
        queries = (query for shape in self.shapes for query in SHAPES[shape])
        return {
            each.name: replace(each, is_linked=each.name in self.linked, is_declared=each.name not in self.promised)
            for each in queries
        }

    @property
    def is_rewound(self):
        return self.repair == REWIND and not self.against_rewind(self.culprits)

    @property
    def to_allow(self):
        """By culprit, why its rewind needs `--allow-differences`. Its replay still writes every key again."""
        reasons = {name: self.queries[name].against_refilter for name in self.culprits}
        return {name: reason for name, reason in reasons.items() if reason and self.bug == DROPS}

    @property
    def to_backfill(self):
        """The culprits to backfill, unless a rewind has repaired them."""
        return [name for name in self.culprits if BACKFILL in self.queries[name].repairs]

    def against_rewind(self, names=()):
        """The reasons for which a rewind of these queries, or else of the whole pipeline, must be rejected."""
        own = (each for each in self.queries.values() if not each.is_in_other_pipeline)
        return [each.against_rewind for each in own if each.against_rewind and (each.name in names or not names)]

    def against_backfill(self, name):
        """The reasons for which a backfill of a culprit with the fixed code must be rejected."""
        query = self.queries[name]
        return list(filter(None, (query.against_backfill, self.bug == SCALES and query.against_rewrite)))


def is_rewindable(shape):
    return not any(query.against_rewind for query in SHAPES[shape])


def _allows_any_backfill(query):
    return BACKFILL in query.repairs and not query.against_backfill and not query.against_rewrite


def history_of(seed):
    draw = random.Random(seed)
    # An error names the reasons of one shape for certain, so a history has at most one that rejects a rewind.
    shapes = [draw.choice([each for each in SHAPES if not is_rewindable(each)])] if draw.random() < 0.8 else []
    count = max(1, draw.choice((2, 3)) - sum(len(SHAPES[each]) for each in shapes))
    shapes += draw.sample(list(filter(is_rewindable, SHAPES)), count)
    draw.shuffle(shapes)
    possible = {each for shape in shapes for query in SHAPES[shape] for each in query.repairs}
    repair = draw.choice([each for each in (REWIND, REWIND, BACKFILL) if each in possible])
    suspects = [query for shape in shapes for query in SHAPES[shape] if repair in query.repairs]
    culprits = [each for each in suspects if draw.random() < 0.6] or [draw.choice(suspects)]
    able = [each.name for each in culprits if _allows_any_backfill(each)]
    backfilled = (draw.choice(able), draw.choice((CLOSED_HOUR, OPEN_HOUR))) if able and draw.random() < 0.5 else None
    history = History(
        tuple(shapes),
        tuple(each.name for each in culprits),
        draw.choice((SCALES, DROPS)),
        repair,
        backfilled,
        reverts=repair == REWIND and draw.random() < 0.6,
        is_stopped=repair == REWIND and draw.random() < 0.25,
        rounds=rounds_of(draw),
    )
    return _with_tables_varied(history, draw) if history.is_rewound else history


def _with_tables_varied(history, draw):
    """Only a rewind repairs a definition. Delta stops a running reader at a new one, so tables with readers keep theirs."""
    queries = history.queries
    spared = {*(each.upstream for each in queries.values()), *(history.backfilled or ())[:1]}
    choices = {ADD: (RETYPES, REPARTITIONS), DELTA: (ADDS_COLUMN,), FILES: (ADDS_COLUMN, REPARTITIONS)}
    able = (queries[name] for name in history.culprits if name not in spared and queries[name].sink in choices)
    redefinitions = tuple((each.name, draw.choice(choices[each.sink])) for each in able if draw.random() < 0.8)
    linked = tuple(name for name, each in queries.items() if not each.topic and draw.random() < 0.6)
    return _with_other_writers(replace(history, redefinitions=redefinitions, linked=linked), draw)


def _with_other_writers(history, draw):
    """Others' rows can stay in a table that is only appended to, and has no reader."""
    queries = history.queries
    spared = {
        *(each.upstream for each in queries.values()),
        *(history.backfilled or ())[:1],
        *dict(history.redefinitions),
    }
    appending = (name for name in history.culprits if name not in spared and queries[name].sink in (APPEND, DELTA))
    functions = (name for name in history.culprits if queries[name].sink in (APPEND, ADD))
    shared, promised = (tuple(name for name in each if draw.random() < 0.7) for each in (appending, functions))
    return replace(history, shared=shared, promised=promised)


def rounds_of(draw):
    """Rounds from half past one hour to half past the next. Each repeats the newest record of the one before."""
    rounds, repeated = [], []
    for number in range(ROUNDS):
        # Both of its hours get an odd and an even amount, so that either bug shows in each.
        minutes = (0, draw.randrange(1, 30), draw.randrange(30, 59), 59)
        records = [
            Record(START_S + number * HOUR_S + (30 + minute) * 60, draw.choice(list(SHOPS)), amount)
            for minute, amount in zip(minutes, (2 * draw.randrange(1, 50) + odd for odd in (1, 0, 1, 0)), strict=True)
        ]
        rounds.append(tuple(draw.sample([*records, *repeated], len(records) + len(repeated))))
        repeated = records[-1:]
    return tuple(rounds)
