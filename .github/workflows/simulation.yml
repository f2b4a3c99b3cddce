name: Simulation

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  new-seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Run new seeds
        # With an explicit shell, a failure of make fails the pipe.
        shell: bash
        run: make simulate SIMULATE="--seconds 1800 --trace 500" | tee simulation.log
      - name: Show how to repeat the failure
        if: failure()
        run: echo "At commit $GITHUB_SHA, $(grep 'Repeat it with' simulation.log)" | tee -a "$GITHUB_STEP_SUMMARY"
