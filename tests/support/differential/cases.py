"""Generates a script, its input and a kill from a seed.

A record's value is "id,shop,amount", and its event time is its Kafka timestamp. The input comes in waves. Between two
waves the script is started again, unless the case is `live`.
"""

import random
from dataclasses import dataclass
from textwrap import dedent, indent

from tests.support.differential.parts import CALLBACKS, HEAD, OPERATORS, TARGETS

START_MS = 1_767_225_600_000  # 2026-01-01 00:00 UTC
WAVE_MINUTES = 60
PARTITIONS = 3
# More than the engine's first batch takes by default.
BACKLOG = 56_000
TRIGGERS = ("", "availableNow=True", "availableNow=True", "once=True", "processingTime='1 second'")
SHAPES = ("even", "uneven", "afternoon", "idle", "lagging", "shuffled")
# Every trigger with input reaches these before its sink has committed.
POINTS = (
    "driver.planned",
    "driver.job-done",
    "driver.some-committed",
    "driver.all-committed",
    "driver.before-done-commit",
)


@dataclass(frozen=True)
class Record:
    topic: int
    partition: int
    time_ms: int
    value: bytes


@dataclass(frozen=True)
class Case:
    """`kill` is a failpoint, or the label of a `crash()` call in the callback. It is armed from wave `killed_in` on."""

    seed: int
    operator: str
    mode: str
    sink: str
    target: str
    trigger: str
    limit: int
    shapes: tuple[str, ...]
    sizes: tuple[int, ...]
    live: bool
    kill: str
    killed_in: int

    @property
    def has_callback(self):
        return self.sink in CALLBACKS

    @property
    def script(self):
        limit = f'.option("maxOffsetsPerTrigger", {self.limit})' if self.limit else ""
        parts = [HEAD.replace("{limit}", limit), dedent(OPERATORS[self.operator].code)]
        parts.append('rows = result.select("shop", F.to_json(F.struct("*")).alias("value"))')
        if self.has_callback:
            # The batch ids of a live query depend on timing.
            tagged = (
                f'batch = batch.withColumn("batch", F.lit({0 if self.live else "batch_id"}).cast("long")).persist()'
            )
            body = f"{tagged}\nif batch.count():\n{indent(dedent(CALLBACKS[self.sink]).strip(), '    ')}\nbatch.unpersist()"
            parts += [dedent(TARGETS[self.target]), f"def save(batch, batch_id):\n{indent(body, '    ')}"]
            sink = "foreachBatch(save)"
        elif self.sink == "kafka":
            sink = 'format("kafka").options(**KAFKA).option("topic", OUTPUT)'
        else:
            sink = 'format("parquet").option("path", FOLDER)'
        trigger = f".trigger({self.trigger})" if self.trigger else ""
        writer = f'rows.writeStream.outputMode("{self.mode}").{sink}{trigger}'
        return "\n".join([*parts, f'query = start({writer}.option("checkpointLocation", CHECKPOINT))\n'])

    def waves(self):
        chance, topics = random.Random(self.seed), OPERATORS[self.operator].topics
        for wave, (shape, size) in enumerate(zip(self.shapes, self.sizes, strict=True)):
            yield [r for topic in range(topics) for r in _records(chance, topic, wave, shape, size // topics)]


def case_of(seed):
    chance = random.Random(f"case {seed}")
    operator = chance.choice(sorted(OPERATORS))
    mode = chance.choice(OPERATORS[operator].modes)
    # Without state, only a query that writes to Kafka runs on the engine. The others test callbacks on Spark.
    built_in = ["kafka", "parquet"] if mode == "append" and operator != "filter" else ["kafka"]
    sink = chance.choice(sorted(CALLBACKS) if chance.random() < 0.55 else built_in)
    files = () if sink == "history" else ("parquet", "parquet")
    target = chance.choice([*files, "jdbc", "jdbc", *(["kafka"] if sink in ("append", "loop", "stamped") else [])])
    trigger = chance.choice(TRIGGERS)
    sizes = [chance.randrange(60, 240) for _ in range(chance.choice([2, 3]))]
    killed_in = chance.randrange(len(sizes) - 1)
    if chance.random() < 0.5:
        sizes[chance.choice([killed_in, len(sizes) - 1])] = BACKLOG
    is_bounded, is_timeless = "True" in trigger, mode == "append" and sink in ("kafka", "parquet", "append")
    live = not is_bounded and is_timeless and OPERATORS[operator].topics == 1
    limit = 0 if live or chance.random() < 0.7 else int(max(sizes) * chance.choice([0.6, 0.95]))
    if sink in CALLBACKS:
        kill = chance.choice(["before", "between", "between", "after"] if "between" in CALLBACKS[sink] else ["after"])
    else:
        # A processor gets a whole trigger in one batch.
        splits = sizes[killed_in] == BACKLOG and not limit and not OPERATORS[operator].has_processor
        kill = "trigger.continued" if splits else chance.choice(POINTS)
    shapes = tuple(chance.choice(SHAPES) for _ in sizes)
    return Case(seed, operator, mode, sink, target, trigger, limit, shapes, tuple(sizes), live, kill, killed_in)


def _records(chance, topic, wave, shape, size):
    """A wave's hour of one topic. Each partition is in time order, unless it is shuffled or a record is sent again."""
    found = []
    for number in range(size):
        partition, share = number % PARTITIONS, number / size
        if shape == "idle" and partition == 2:
            partition = 0
        elif shape == "uneven":
            partition = 0 if chance.random() < share else chance.choice([1, 1, 2])
        elif shape == "afternoon" and partition == 1:
            share = 0.5 + share / 2
        elif shape == "lagging" and partition == 2:
            share -= 1.4
        elif shape == "shuffled":
            share -= chance.choice([0, 0, 0, 0.1, 0.5, 1.5])
        time_ms = START_MS + int((wave + share) * WAVE_MINUTES * 60) * 1000
        # Both topics of a join use the same ids. Of a large wave, operators with a row per id see a sample.
        identity = wave * 1_000_000 + (number * 200 if size < 1_000 else number)
        value = b"%d,shop%d,%d" % (identity, chance.randrange(4), chance.randrange(100))
        found.append(Record(topic, partition, time_ms, value))
        if chance.random() < 0.03:
            found.append(chance.choice(found))
    return found
