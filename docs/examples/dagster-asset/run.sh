#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce till-sales sales.csv --partitions 2
rollforward deploy job.py --pipeline tills

rollforward run tills --until-end

export ROLLFORWARD_API_URL=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["stack"]["api_url"])')
export ROLLFORWARD_API_TOKEN=$(cat "${ROLLFORWARD_HOME:-.rollforward}/api-token")
dagster asset materialize -f definitions.py --select shop_ranking
cat ranking.csv
