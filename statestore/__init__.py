"""Transactional state stores, and the server that hosts them for pipelines."""

from statestore.moved import MOVED
from statestore.runtime.aliases import alias_modules

alias_modules(MOVED)
