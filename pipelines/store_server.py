"""Run a store server on its own machine: `python -m pipelines.store_server --listen tls://10.0.0.7:9400 --states /data`.

The server hosts the stores of one pipeline and keeps running when its driver restarts. It reads its Kafka and snapshot
settings as a driver does, from `rollforward.toml` and the environment. Its token, certificate and private key come
from the ROLLFORWARD_STORE_* environment variables.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from pipelines.config.settings import load_settings
from statestore.config import RocksConfig, ServerConfig
from statestore.errors import RollforwardError
from statestore.runtime import logs
from statestore.server.service import serve


def main() -> None:
    """Parse the command line and run a store server in this process."""
    parser = argparse.ArgumentParser(prog="rollforward-store-server", description=__doc__)
    parser.add_argument(
        "--listen", required=True, help="the address that drivers and Spark workers connect to, as tls://host:port"
    )
    parser.add_argument("--states", type=Path, required=True, help="the directory for this machine's stores")
    arguments = parser.parse_args()
    logs.json_to_stderr()
    try:
        settings = load_settings()
        config = ServerConfig(
            arguments.listen,
            arguments.listen,
            settings.kafka_config(),
            RocksConfig(),
            transactions=settings.transactions,
            snapshots=settings.snapshot_config(),
            states=arguments.states.absolute(),
            uncommitted=settings.uncommitted_config(),
        )
        serve(config)
    except RollforwardError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
