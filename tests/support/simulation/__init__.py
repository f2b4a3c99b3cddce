"""A deterministic simulation of pipelines under faults. See docs/internals/simulation.md, and start at `history.py`.

models    scheduler, cluster, clients, flight, spark, objects, file_sink, disks, metastore
actors    programs, servers, supervisor, operations, workloads
faults    faults, ambushes, disasters, epilogues, scenarios, thresholds
checks    ledger, results, fencing, audits, errors, trace
its test  bugs, mutations, draw
"""
