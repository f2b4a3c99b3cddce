"""A driver's Prometheus metrics: their definitions, their collection and the HTTP endpoint."""
