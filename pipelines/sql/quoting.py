"""Names and text as Spark SQL has them."""

from pipelines.plan.quoting import quote, string_literal

__all__ = ["quote", "string_literal"]
