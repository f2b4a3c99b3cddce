"""A processor with every kind of state, and an initial state."""

from decimal import Decimal

from pyspark.sql import Row
from pyspark.sql.streaming import StatefulProcessor
from shop import orders, regions, save


class Shops(StatefulProcessor):
    def init(self, handle):
        self.total = handle.getValueState("total", "amount decimal(12,2), region string")
        self.ids = handle.getListState("ids", "id long")
        self.users = handle.getMapState("users", "user string", "n int")

    def handleInitialState(self, key, initialState, timerValues):
        self.total.update((Decimal(100), initialState.region))

    def handleInputRows(self, key, rows, timerValues):
        amount, region = self.total.get() or (Decimal(0), None)
        for row in sorted(rows, key=lambda row: row.id or 0):
            amount += row.amount or 0
            self.ids.appendValue((row.id,))
            (seen,) = self.users.getValue((row.user,)) or (0,)
            self.users.updateValue((row.user,), (seen + 1,))
        self.total.update((amount, region))
        self.users.removeKey(("bo",))
        ids = [number for (number,) in self.ids.get()]
        self.ids.put([(number,) for number in ids[-3:]])
        users = sorted(f"{user}={n}" for (user,), (n,) in self.users.iterator())
        yield Row(
            shop=key[0], region=region, amount=amount, ids=ids, users=users, now=timerValues.getCurrentWatermarkInMs()
        )


OUTPUT = "shop string, region string, amount decimal(12,2), ids array<long>, users array<string>, now long"
shops = orders().withWatermark("ts", "1 minute").groupBy("shop")
result = shops.transformWithState(Shops(), OUTPUT, "update", "None", regions().groupBy("shop"))
result.writeStream.outputMode("update").foreachBatch(save).start().awaitTermination()
