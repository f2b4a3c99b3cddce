"""A Dagster resource and IO manager for projects that read Rollforward tables.

Rollforward's own code location defines a table as the asset `[pipeline, table]`. `table_asset` refers to that asset,
so lineage crosses the two locations.
"""

from typing import Any

import pyarrow as pa
from dagster import AssetSpec, ConfigurableIOManager, ConfigurableResource, InputContext, OutputContext

from rollforward.client import Client, RollforwardError


class RollforwardResource(ConfigurableResource):
    """Gives a `Client`. Pass the token as `EnvVar(...)`, or leave it out to use ROLLFORWARD_API_TOKEN."""

    url: str | None = None
    token: str | None = None
    timeout_s: float = 600

    def client(self) -> Client:
        """A client of the configured server."""
        return Client(self.url, self.token, timeout_s=self.timeout_s)


class RollforwardIOManager(ConfigurableIOManager):
    """Loads the input `[pipeline, table]` as of one committed batch: as Arrow if it is annotated so, else as pandas."""

    rollforward: RollforwardResource

    def load_input(self, context: InputContext) -> Any:
        """The table that the input's asset key names."""
        path = context.asset_key.path
        if len(path) != 2:
            raise RollforwardError(f"the asset key of a table is [pipeline, table], not {list(path)}")
        client = self.rollforward.client()
        read = client.read_arrow if context.dagster_type.typing_type is pa.Table else client.read_pandas
        return read(*path)

    def handle_output(self, context: OutputContext, obj: Any) -> None:
        """Tables are written only by their pipelines."""
        raise RollforwardError("RollforwardIOManager only reads tables: give this asset another IO manager")


def table_asset(pipeline: str, table: str, *, io_manager_key: str = "rollforward_io") -> AssetSpec:
    """The asset of a table, to be loaded by the `RollforwardIOManager` under `io_manager_key`."""
    return AssetSpec([pipeline, table.lower()]).with_io_manager_key(io_manager_key)
