"""A program: how one stage computes a batch. Front ends build it from a stage's definition.

    branch 0: decode ─► segments ─┐
                                  ├─► routing ─► steps (operators and segments) ─► output topic
    branch 1: decode ─► segments ─┘

Adjacent Arrow segments and operators run in one Python call. A program without Spark segments needs no JVM.

For a topic that is not internal, the last step yields `__key` and `__value` (binary), and optionally `__time` (ms),
`__emit` (as in `statestore.server.staging`), `__topic`, `__partition` and `__headers`. For an internal topic it yields
any columns. In both cases a row whose `__dead` is not null is that dead letter and nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

import pyarrow as pa

from pipelines.engine.clock import Clock
from pipelines.formats.decode import Count
from pipelines.formats.records import Records
from pipelines.operators.base import BatchTime, Operator

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


@dataclass(frozen=True)
class ArrowSegment:
    """Stateless code over Arrow batches. It is pickled to the workers, and yields rows of `schema`.

    The last segment before `Routing.KEY` may yield batches of any schemas that the first step understands.
    """

    function: Callable[[Iterable[pa.RecordBatch], BatchTime], Iterator[pa.RecordBatch]]
    schema: pa.Schema
    label: str = "Arrow"


@dataclass(frozen=True)
class RowView:
    """Converts a Spark segment's input rows to the columns that the user's script sees, for dead letters.

    It runs `segment` first, and then `named`.
    """

    segment: SparkSegment
    named: Callable[[Iterable[pa.RecordBatch], BatchTime], Iterator[pa.RecordBatch]]


@dataclass(frozen=True)
class UserCode:
    """Marks a segment that may fail on a row, and says how to isolate that row (`engine/isolation.py`).

    view: for the dead letter. It returns None if the columns have no Arrow types.
    row_wise: the input may be split, and the outputs concatenated.
    merges: the input rows are partial aggregates, each of several records.
    """

    view: Callable[[], RowView | None]
    row_wise: bool = True
    merges: bool = False


@dataclass(frozen=True)
class SparkSegment:
    """Stateless code that Spark evaluates. It must not shuffle.

    Its frame is built once and reused, unless it `uses_time`.
    """

    function: Callable[[DataFrame, BatchTime], DataFrame]
    uses_time: bool = False
    label: str = "Spark"
    user_code: UserCode | None = None


Segment = ArrowSegment | SparkSegment
Step = Segment | Operator


@dataclass(frozen=True)
class Reading:
    """The context in which a decoder reads one batch's records.

    count: call it once per block, with the records, the bad ones, those with a value, and the bytes of the values.
    refused: the reasons of poison records, by partition and offset. Empty unless the branch `handles_poison_records`.
    text_routing: the batch was planned by release 0.1.0, so its dead letters go to the task that their text hashes to.
    """

    topic: str
    count: Count
    time: BatchTime
    refused: Mapping[tuple[int, int], str] = field(default_factory=dict)
    text_routing: bool = False


@dataclass(frozen=True)
class Branch:
    """One input path of a stage: it decodes input topics and runs stateless steps before rows are routed to tasks.

    `inputs` are positions in `Stage.inputs`, and `decode` yields rows of `schema`.

    handles_poison_records: `decode` turns poison records into dead letters itself. Otherwise it never sees them.
    forward: the rows skip routing and steps, and go to this port of the internal topic. The steps write port 0.
    observe: sees the rows that are forwarded, and may change the task's notes.
    """

    inputs: tuple[int, ...]
    decode: Callable[[Iterable[Records], Reading], Iterator[pa.RecordBatch]]
    schema: pa.Schema
    segments: tuple[Segment, ...] = ()
    handles_poison_records: bool = False
    forward: int | None = None
    observe: Callable[[pa.RecordBatch, dict[str, int]], None] | None = None


class Routing(Enum):
    """How a row finds its task. A retried batch must send every row to the same task."""

    # Its source partition modulo the number of tasks. The only routing that is safe after non-deterministic code.
    SOURCE = "source"
    # The row's `__task` if there is such a column, otherwise the hash of `__key`, which must not be null.
    KEY = "key"


@dataclass(frozen=True)
class Program:
    """How one stage computes a batch: input branches, a routing, and the steps of each task.

    every_task: run the operators in tasks without rows too, as timers and watermarks need.
    internal: whether the output topic is internal.
    fallback: computes a batch in which a step raises `NeedsFallback`. It must give every record the same task.
    """

    branches: tuple[Branch, ...]
    routing: Routing
    steps: tuple[Step, ...] = ()
    every_task: bool = False
    internal: bool = False
    clock: Clock = field(default_factory=Clock)
    fallback: Program | None = None

    @property
    def spark_segments(self) -> list[SparkSegment]:
        """The segments that need the JVM."""
        steps = [*(segment for branch in self.branches for segment in branch.segments), *self.steps]
        return [step for step in steps if isinstance(step, SparkSegment)]
