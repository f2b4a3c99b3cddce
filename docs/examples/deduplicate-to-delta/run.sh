#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce scans scans.csv --partitions 2
rollforward deploy job.py --pipeline parcels --require exactly-once

rollforward run parcels --until-end

rollforward produce scans resent.csv
rollforward run parcels --until-end

python -c 'from deltalake import DeltaTable
print(DeltaTable("lake/scans").to_pandas().sort_values("scan_id").to_string(index=False))'
