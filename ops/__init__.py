"""Operations: the command line, Dagster, the agent and alerts."""

from ops.moved import MOVED
from statestore.runtime.aliases import alias_modules

alias_modules(MOVED)
