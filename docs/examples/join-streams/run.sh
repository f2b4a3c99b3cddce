#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce bookings bookings.csv --partitions 2
rollforward produce payments payments.csv --partitions 3
rollforward deploy job.py --pipeline hotel

rollforward run hotel --until-end

rollforward sql -e "
  CREATE STREAM booking_outcomes (booking STRING KEY, guest STRING, outcome STRING, cents BIGINT)
    WITH (kafka_topic = 'booking-outcomes', value_format = 'json');
  SELECT * FROM booking_outcomes;"
