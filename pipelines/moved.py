"""Modules of release 0.1.0 that have moved. Their old names still import."""

MOVED = {
    "pipelines.archive": "pipelines.sources.archive",
    "pipelines.clone": "pipelines.admin.clone",
    "pipelines.consistent": "pipelines.reads.consistent",
    "pipelines.heart": "pipelines.driver.heartbeat",
    "pipelines.jsonvalue": "pipelines.formats.json.row_writer",
    "pipelines.kafka_format": "pipelines.formats.kafka",
    "pipelines.lookup": "pipelines.reads.keys",
    "pipelines.past": "pipelines.reads.as_of",
    "pipelines.periods": "pipelines.plan.periods",
    "pipelines.pipeline_driver": "pipelines.driver.pipeline",
    "pipelines.query": "pipelines.reads.store_reader",
    "pipelines.reports": "pipelines.driver.reporter",
    "pipelines.reset": "pipelines.admin.reset",
    "pipelines.rewind": "pipelines.admin.rewind",
    "pipelines.stopsignals": "pipelines.driver.signals",
    "pipelines.stored": "pipelines.operators.aggregate.results",
}
