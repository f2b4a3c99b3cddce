"""A deploy waits for a Dagster that loads slowly, but not as long for one that hangs."""

from types import SimpleNamespace

import pytest

from ops.actions import dagster_reload
from pipelines.config.settings import Settings

LISTED = {"workspaceOrError": {"locationEntries": [{"name": "rollforward"}]}}
LOADED = {"reloadRepositoryLocation": {"locationOrLoadError": {"__typename": "RepositoryLocation"}}}


@pytest.mark.parametrize(("listing_s", "loading_s", "is_loaded"), [(1, 90, True), (90, 1, False), (1, 600, False)])
def test_a_reload_may_take_longer_than_a_listing(monkeypatch, listing_s, loading_s, is_loaded):
    def ask(_url, _query, variables, timeout_s):
        answer, takes_s = (LOADED, loading_s) if variables else (LISTED, listing_s)
        if takes_s > timeout_s:
            raise TimeoutError
        return answer

    monkeypatch.setattr(dagster_reload, "ask_graphql", ask)
    monkeypatch.setattr(dagster_reload.Stack, "status", lambda _: SimpleNamespace(dagster_url="http://dagster"))
    assert is_loaded == dagster_reload.reload_local_dagster(Settings(bootstrap_servers="unused:1")).is_loaded
