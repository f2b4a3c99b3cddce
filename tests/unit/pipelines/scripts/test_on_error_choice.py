"""Which `on_error` applies to a revision of a script."""

import os
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from ops.machine.environment import driver_environment
from pipelines.config.settings import Settings
from pipelines.script_runtime.earlier_versions import EarlierVersions
from pipelines.script_runtime.queries.unfinished import Unfinished
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.on_error import on_error_of


@pytest.mark.parametrize(
    ("stored", "setting", "applies"),
    [
        ("default", None, "bad-record"),
        ("default", "auto", "auto"),
        ("default", "dead-letter", "dead-letter"),
        ("default", "stop", "stop"),
        ("", None, "auto"),
        ("", "stop", "stop"),
        ("bad-record", "dead-letter", "bad-record"),
        ("dead-letter", "stop", "dead-letter"),
        ("stop", None, "stop"),
    ],
)
def test_the_deploy_outranks_the_setting_also_in_a_launched_driver(stored, setting, applies):
    script = Script("job.py", "code", on_error=stored)
    settings = Settings(bootstrap_servers="127.0.0.1:1", **({"on_error": setting} if setting else {}))
    with patch.dict(os.environ, driver_environment(settings)):
        launched = Settings()
    assert applies == on_error_of(script, settings) == on_error_of(script, launched)


@dataclass
class Row:
    name: str
    revision: int
    script: dict


def test_old_code_finishes_its_batch_under_the_deployed_revisions_choice():
    old = {"code": "old", "packages": {}, "on_error": "default"}
    new = {"code": "new", "packages": {}, "on_error": "dead-letter"}
    body = {"script": new, "earlier": [{"revision": 1, "script": old}]}
    with patch("pipelines.script_runtime.earlier_versions.Child") as child:
        versions = EarlierVersions(Row("p", 2, new), body, Settings(), lambda: False)
        versions._run({Unfinished("q", 0, "old", 1)}, runs_others=False)
    assert Row("p", 1, {**old, "on_error": "dead-letter"}) == child.call_args.args[1][0]
