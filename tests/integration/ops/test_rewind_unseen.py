"""Which of a script's queries a rewind takes, if a deploy has not seen them all."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ops.undo.unseen_queries import require_started
from pipelines.metastore.embedded import execute
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, add_query, deploy_job
from pipelines.script_runtime.queries.writes import WriteReports
from pipelines.scripts.deployment.definition import SPARK, QueryRecord, Script
from pipelines.scripts.deployment.lineage import possible_queries
from pipelines.undo.queries import queries_of
from statestore.errors import InvalidInput


def job(code, *names, locations=("sink", "state")):
    records = tuple(QueryRecord(name, SPARK, "", "", "", "", "", locations=locations) for name in names)
    return Job(Script("job.py", code * 64, queries=records).to_json(), ())


def test_a_query_on_spark_is_rewound_only_if_the_deployed_code_starts_it(settings, unique):
    with closing(Registry(settings.metastore)) as registry:

        def rewound(*, last_run):
            registry.driver = lambda _name: SimpleNamespace(revision=last_run)
            require_started(registry, registry.pipeline(unique))
            return set(queries_of(settings, registry, registry.pipeline(unique)))

        execute(deploy_job(unique, job("1", "first", "removed")), settings)
        execute(add_query(unique, job("1", "later", locations=())), settings)
        assert {"first", "removed", "later"} == rewound(last_run=1)

        execute(deploy_job(unique, job("2", "first"), replaces=True), settings)
        assert ["first", "later"] == [each.name for each in possible_queries(registry.pipeline(unique))]
        with pytest.raises(InvalidInput, match=r"until the new revision has started it.*later"):
            rewound(last_run=1)
        assert {"first"} == rewound(last_run=2)
        reports = WriteReports(unique, Script.from_json(registry.pipeline(unique).script), settings)
        reports.report_start("later")
        reports.close(60)
        assert {"first", "later"} == rewound(last_run=2)

        execute(deploy_job(unique, job("3", "first", "added"), replaces=True), settings)
        execute(replace(deploy_job(unique, job("2", "first"), replaces=True), reverts_to=2), settings)
        assert {"first", "later"} == rewound(last_run=3)
