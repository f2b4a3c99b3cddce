"""The live tables that this project reads."""

from rollforward.dagster import table_asset

carrier_delays = table_asset("flights", "carrier_delays")
