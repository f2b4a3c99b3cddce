"""applyInPandasWithState with an event-time timeout."""

import pandas as pd
from shop import orders, save


def visits(key, frames, state):
    (count,) = state.getOption or (0,)
    if state.hasTimedOut:
        state.remove()
    else:
        frame = pd.concat(frames)
        count += len(frame)
        state.update((count,))
        state.setTimeoutTimestamp(max(frame.ts.max().value // 1_000_000, state.getCurrentWatermarkMs()))
    yield pd.DataFrame({"user": [key[0]], "qty": key[1], "count": count, "closed": state.hasTimedOut})


users = orders().where("ts IS NOT NULL").withWatermark("ts", "2 minutes").groupBy("user", "qty")
OUTPUT = "user string, qty int, count long, closed boolean"
result = users.applyInPandasWithState(visits, OUTPUT, "count long", "update", "EventTimeTimeout")
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
