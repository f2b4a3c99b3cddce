#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster
export BROKER=$(rollforward status --json | python -c 'import json, sys
print(json.load(sys.stdin)["bootstrap_servers"])')

rollforward produce shop-orders monday.csv --partitions 2
rollforward deploy bronze.py --pipeline bronze
rollforward deploy silver.py --pipeline silver
rollforward deploy gold.py --pipeline gold --writes revenue=lake/gold
for layer in bronze silver gold; do rollforward run $layer --until-end; done

python show.py gold

sed -i.good 's/o.cents AS cents/o.cents * 100 AS cents/' bronze.py
rollforward deploy bronze.py --pipeline bronze --replace
mv bronze.py.good bronze.py

rollforward produce shop-orders tuesday.csv
for layer in bronze silver gold; do rollforward run $layer --until-end; done

python show.py gold

rollforward rewind bronze --before-revision 2 --revert --downstream --yes

for layer in bronze silver gold; do rollforward run $layer --until-end; done

python show.py gold
