"""The key of a launch line needs no more than a pipeline's usual ACLs."""

import pytest
from confluent_kafka.admin import AdminClient

from ops.actions.access import accesses
from pipelines.config.settings import Settings
from pipelines.scripts.deployment.code_keys import CodeKeys, id_of
from statestore.errors import InvalidConfig
from tests.support.guarded_broker import ADMIN, grant, set_password


def test_the_topic_gets_the_pipelines_prefix_unless_the_script_might_read_it(guarded, unique, tmp_path):
    admin = AdminClient({"bootstrap.servers": guarded, **ADMIN})
    grant(admin, accesses(unique, [unique], []), unique)
    login = set_password(admin, unique, "made-up")
    here, there = (
        CodeKeys(Settings(home=tmp_path / name, bootstrap_servers=guarded, kafka=login, service=unique), unique)
        for name in ("here", "there")
    )
    with pytest.raises(InvalidConfig, match="set variables_key"):
        here.current([f"{unique}-.*"])
    key = here.current(["clicks-.*"])
    assert there.find(id_of(key)) == key


def test_a_driver_with_the_usual_acls_finds_the_key_of_an_administrators_deploy(guarded, unique, tmp_path):
    admin = AdminClient({"bootstrap.servers": guarded, **ADMIN})
    grant(admin, accesses(unique, [unique], []), unique)
    of_deploy, of_driver = (
        CodeKeys(Settings(home=tmp_path / name, bootstrap_servers=guarded, kafka=login, service=unique), unique)
        for name, login in (("deploy", ADMIN), ("driver", set_password(admin, unique, "made-up")))
    )
    key = of_deploy.current()
    assert of_driver.find(id_of(key)) == key
