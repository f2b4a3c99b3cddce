"""Re-exports the quoting functions of `pipelines.plan.quoting`."""

from pipelines.plan.quoting import quote, string_literal

__all__ = ["quote", "string_literal"]
