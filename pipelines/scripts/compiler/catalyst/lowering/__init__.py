"""Translates Catalyst's physical plans to the Arrow kernels that SQL queries use.

    scope        the registry of translations, by Catalyst class; the other modules fill it
    plans        projections, filters and the steps that multiply rows
    aggregates   partial and merging aggregates
    static_joins reads the static sides of joins
    segments     the equivalents of a whole Spark segment
    micro_batches the first steps of a batch that Structured Streaming runs

To add an expression, write a function under `@lowers`, import its module here, and compare it with Spark through
`tests/support/lowering.py`.
"""

from pipelines.scripts.compiler.catalyst.lowering import (  # noqa: F401
    arithmetic,
    arrays,
    avro_functions,
    casts,
    hashes,
    json_functions,
    logic,
    strings,
    times,
)
