"""`groupBy().agg()`. Spark's own physical aggregates run in each partition, and our operators keep their buffers."""

from __future__ import annotations

from dataclasses import replace

from pipelines.operators import canonical
from pipelines.operators.buffers import Buffers, RestoreBuffers, SaveBuffers
from pipelines.scripts.catalyst import jvm, wire
from pipelines.scripts.catalyst.aggregation import Aggregation, arguments_of, over_columns
from pipelines.scripts.catalyst.cutter import Cutter
from pipelines.scripts.catalyst.jvm import Plan, Unsupported
from pipelines.scripts.catalyst.keys import grouping_key
from pipelines.scripts.catalyst.nodes import Node, Strand, cuts_at
from pipelines.scripts.catalyst.segments import physical_segment
from pipelines.scripts.catalyst.stored_aggregate import described


@cuts_at("Aggregate")
def cut_aggregate(plan: Plan, cutter: Cutter) -> Strand | None:
    """Aggregates partially before the shuffle, merges with the stored buffers after it, and then evaluates."""
    parts = jvm.sql_object("catalyst.planning.PhysicalAggregation").unapply(plan).get()
    named, calls, results = jvm.items(parts._1()), jvm.items(parts._2()), jvm.items(parts._3())
    groups = [each.toAttribute() for each in named]
    if any(each.metadata().contains("spark.sessionWindow") for each in groups):
        raise Unsupported("our engine has no operator for its session window")
    keys = [grouping_key(each.child() if jvm.kind(each) == "Alias" else each) for each in named]
    feed = cutter.feed(plan.child(), [*keys, *(argument for call in calls for argument in arguments_of(call))])
    arguments = feed.columns[len(keys) :]
    unused = list(arguments)
    calls = [over_columns(call, unused) for call in calls]
    aggregation = Aggregation.of(cutter.session, feed.columns[: len(keys)], calls, arguments, [*feed.maxima.values()])

    watermarks = cutter.next_operator()
    store, mode = f"aggregate-{watermarks.position}", cutter.output_mode
    time = None if mode == "complete" else jvm.event_time_column(groups)
    columns = aggregation.columns
    buffers = Buffers(store, wire.schema_of(columns), len(aggregation.keys), mode, watermarks, time)
    merge = physical_segment(
        cutter.session,
        lambda below: wire.sent(aggregation.merged(wire.received(below, columns)), buffers.schema.names),
        "merge buffers",
    )
    functions = [call.aggregateFunction().prettyName() for call in calls]
    node = Node(
        f"aggregate ({', '.join(functions)})",
        (replace(feed, columns=columns, keys=range(buffers.keys), tail=aggregation.partial),),
        (RestoreBuffers(buffers), merge, SaveBuffers(buffers)),
        single=not keys,
        stores=(store,),
        state=[canonical.VERSION, functions, buffers.keys, time, [wire.type_json(each) for each in columns]],
        details={"aggregate": described(buffers, aggregation, groups, results, arguments)},
        every_task=time is not None or mode == "complete",
        watermarks=watermarks,
        evicts=time is not None,
    )
    output = [*groups, *(call.resultAttribute() for call in calls)]
    strand = cutter.after(node, output, lambda below: aggregation.evaluated(wire.received(below, columns), groups))
    return replace(strand, plan=jvm.project(results, strand.plan))
