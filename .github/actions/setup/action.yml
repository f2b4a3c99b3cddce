name: Set up
description: Installs Python and the pinned packages, and restores the downloaded jars and tools.

inputs:
  cache:
    description: The name of this job's cache of jars and tools. Jobs download different ones.
    required: true

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        # The last one is the default. The client's nightly test uses the first.
        python-version: |
          3.10
          3.14
    - uses: actions/cache@v4
      with:
        path: ~/.cache/uv
        key: packages-${{ hashFiles('requirements.lock') }}
    - uses: actions/cache@v4
      with:
        path: ~/.cache/rollforward
        key: jars-${{ inputs.cache }}-${{ hashFiles('requirements.lock', 'infra/*.json') }}
    - run: make setup
      shell: bash
