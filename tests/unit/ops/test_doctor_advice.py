"""`doctor` finds a pool without servers, and gives only advice that can be followed."""

import pytest

from ops.actions.server_pool import ACTIVE, DRAINED, UNREACHABLE, PoolMember
from ops.doctor import machine, servers
from pipelines.config.settings import Settings


@pytest.mark.parametrize(
    ("states", "levels"),
    [
        ((ACTIVE, ACTIVE), ["ok"]),
        ((ACTIVE, UNREACHABLE), ["warning", "ok"]),
        ((UNREACHABLE, UNREACHABLE), ["warning", "warning", "error"]),
        ((DRAINED, UNREACHABLE), ["warning", "error"]),
    ],
)
def test_a_pool_is_an_error_once_no_server_can_take_tasks(monkeypatch, tmp_path, states, levels):
    monkeypatch.setattr(servers, "list_servers", lambda _: [PoolMember("a", state) for state in states])
    settings = Settings(home=tmp_path).model_copy(update={"store_server_addresses": ["a", "b"]})
    assert levels == [each.level.value for each in servers.store_servers(settings)]


@pytest.mark.parametrize(
    ("hard", "advice"), [(1024, "hard limit"), (20_000, "ulimit -n 20000"), (-1, "ulimit -n 65536")]
)
def test_ulimit_is_advised_only_if_it_can_help(monkeypatch, hard, advice):
    monkeypatch.setattr(machine.resource, "getrlimit", lambda _: (1024, hard))
    assert advice in machine._open_files().fix
