#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce logins logins.csv --key account --partitions 2
rollforward deploy job.py --pipeline guard

rollforward run guard --until-end

rollforward query guard.streaks --all

rollforward produce logins more-logins.csv --key account
rollforward run guard --until-end

rollforward sql -e "
  CREATE STREAM login_alerts (account STRING KEY, address STRING)
    WITH (kafka_topic = 'login-alerts', value_format = 'json');
  SELECT * FROM login_alerts;"
