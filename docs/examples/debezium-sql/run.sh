#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster

rollforward produce crm.public.subscriptions snapshot.jsonl
rollforward deploy job.sql --pipeline crm

rollforward run crm --until-end

rollforward sql -e "SELECT * FROM crm.revenue;"

rollforward produce crm.public.subscriptions changes.jsonl
rollforward run crm --until-end

rollforward sql -e "SELECT * FROM crm.subscriptions; SELECT * FROM crm.revenue;"
