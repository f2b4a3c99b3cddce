"""The `rollforward` command. It imports nothing before it can handle Ctrl-C."""

import sys


def main() -> None:
    """Run the command line."""
    try:
        from ops.cli.main import app

        app()
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        sys.exit(130)
