import json

import dagster as dg
import pandas as pd
from rollforward.dagster import RollforwardIOManager, RollforwardResource, table_asset

live_takings = table_asset("tills", "takings")


@dg.asset(ins={"takings": dg.AssetIn(live_takings.key)})
def shop_ranking(context: dg.AssetExecutionContext, takings: pd.DataFrame) -> None:
    shops = pd.DataFrame([json.loads(value) for value in takings["value"]])
    shops["percent"] = (100 * shops["cents"] / shops["cents"].sum()).round(1)
    shops.sort_values("cents", ascending=False).to_csv("ranking.csv", index=False)
    context.add_output_metadata({"batch": takings.attrs["rollforward.batch"]})


defs = dg.Definitions(
    assets=[live_takings, shop_ranking],
    resources={"rollforward_io": RollforwardIOManager(rollforward=RollforwardResource())},
)
