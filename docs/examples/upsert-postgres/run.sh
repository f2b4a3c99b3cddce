#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

psql "$DATABASE_URL" -c "
  CREATE TABLE stock_levels (warehouse text, item text, units bigint, PRIMARY KEY (warehouse, item))"

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce stock-moves deliveries.csv --partitions 2
rollforward deploy job.py --pipeline stock --idempotent levels=warehouse,item

rollforward run stock --until-end

psql "$DATABASE_URL" -c "SELECT * FROM stock_levels ORDER BY warehouse, item"

rollforward produce stock-moves shipments.csv
rollforward run stock --until-end

psql "$DATABASE_URL" -c "SELECT * FROM stock_levels ORDER BY warehouse, item"
