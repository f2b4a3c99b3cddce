"""`python -m ops.machine.check_settings`: exit with the error if the settings are invalid. It connects to nothing."""

from __future__ import annotations

import sys

from pipelines.config.settings import load_settings
from statestore.errors import RollforwardError


def main() -> None:
    """The command of the Helm chart's check before an upgrade."""
    try:
        load_settings()
    except RollforwardError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
