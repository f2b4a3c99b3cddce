"""Operations: the command line, Dagster, the agent and alerts."""

from ops.moved import MOVED
from statestore.runtime.aliases import alias_modules

# The wheel takes its version from here. A test checks the client package and the Helm files, which cannot.
__version__ = "0.8.0"

alias_modules(MOVED)
