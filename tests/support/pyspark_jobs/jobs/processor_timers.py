"""A pandas processor with event-time timers, some exactly at the watermark, and a window over its output."""

import pandas as pd
from pyspark.sql import functions as F
from pyspark.sql.streaming import StatefulProcessor
from shop import orders, save


class Reminders(StatefulProcessor):
    def init(self, handle):
        self.handle, self.items = handle, handle.getValueState("items", "n long")

    def handleInputRows(self, key, rows, timerValues):
        frame = pd.concat(rows)
        self.items.update(((self.items.get() or (0,))[0] + frame.qty.sum(),))
        for earlier in sorted(self.handle.listTimers())[:1]:
            self.handle.deleteTimer(earlier)
        self.handle.registerTimer(timerValues.getCurrentWatermarkInMs())
        for time in frame.ts:
            self.handle.registerTimer(time.value // 1_000_000 + 180_000)
        return iter(())

    def handleExpiredTimer(self, key, timerValues, expiredTimerInfo):
        now = timerValues.getCurrentWatermarkInMs()
        at, early = pd.Timestamp(now + 1, unit="ms"), now - expiredTimerInfo.getExpiryTimeInMs()
        yield pd.DataFrame({"at": [at], "shop": key[0], "items": self.items.get()[0], "early": early})


shops = orders().where("ts IS NOT NULL").withWatermark("ts", "2 minutes").groupBy("shop")
OUTPUT = "shop string, items long, early long, at timestamp"
fired = shops.transformWithStateInPandas(Reminders(), OUTPUT, "append", "EventTime", eventTimeColumnName="at")
result = fired.groupBy(F.window("at", "1 minute"), "shop").agg(F.sort_array(F.collect_list("early")), F.sum("items"))
result.writeStream.foreachBatch(save).start().awaitTermination()
