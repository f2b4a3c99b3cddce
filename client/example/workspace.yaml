load_from:
  - python_file: definitions.py
  # Rollforward runs in its own environment. Replace the path with that environment's Python.
  - python_module:
      module_name: ops.dagster.definitions
      location_name: rollforward
      executable_path: /opt/rollforward/bin/python
      working_directory: /opt/rollforward
