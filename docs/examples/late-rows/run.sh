#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce rides rides.csv --partitions 2
rollforward deploy job.py --pipeline bikes

rollforward run bikes --until-end

rollforward produce rides delayed.csv
rollforward run bikes --until-end

rollforward sql -e "
  CREATE TABLE hourly_rides (station STRING PRIMARY KEY, since STRING PRIMARY KEY, rides BIGINT)
    WITH (kafka_topic = 'hourly-rides', format = 'json');
  SELECT * FROM hourly_rides;"

rollforward dead-letters bikes --late

rollforward start bikes

rollforward backfill bikes --query hourly --from 2026-03-01T09:00 --to 2026-03-01T11:00

rollforward sql -e "SELECT * FROM hourly_rides;"

rollforward stop bikes
