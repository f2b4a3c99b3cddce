#!/usr/bin/env bash
# The commands of README.md. Each is printed before it runs.
cd "$(dirname "$0")" || exit
set -euv -o pipefail

rollforward up --no-dagster --schema-registry
address() { rollforward status --json | python -c "import json, sys; print(json.load(sys.stdin)['stack']['$1'])"; }
export BROKER=$(address bootstrap_servers) REGISTRY=$(address schema_registry_url)
python send.py invoice-v1.avsc invoices-v1.jsonl
python send.py invoice-v2.avsc invoices-v2.jsonl

rollforward deploy --files invoice-v2.avsc job.py --pipeline billing

rollforward run billing --until-end

rollforward query billing.billed --all
