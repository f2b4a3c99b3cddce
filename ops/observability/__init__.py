"""Health checks, live metrics, runbooks, and the files with Prometheus's alert rules and Grafana's dashboards."""
