"""A Dagster project of its own, with an asset downstream of the demo's `carrier_delays` table."""

from dagster import Definitions
from rollforward.dagster import RollforwardIOManager, RollforwardResource

from ops.report import least_punctual
from pipelines.tables import carrier_delays

defs = Definitions(
    assets=[carrier_delays, least_punctual],
    resources={"rollforward_io": RollforwardIOManager(rollforward=RollforwardResource())},
)
