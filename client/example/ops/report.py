"""The project's assets."""

import pandas as pd
from dagster import AssetExecutionContext, AssetIn, asset


@asset(ins={"delays": AssetIn(["flights", "carrier_delays"])})
def least_punctual(context: AssetExecutionContext, delays: pd.DataFrame) -> list[str]:
    """The three carriers with the largest share of late departures."""
    worst = delays.nlargest(3, "LATE_SHARE")["CARRIER"].tolist()
    context.add_output_metadata({"batch": delays.attrs["rollforward.batch"], "carriers": ", ".join(worst)})
    return worst
