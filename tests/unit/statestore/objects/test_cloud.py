"""The URLs of Google Cloud Storage and Azure, and their errors, which a small server on loopback returns."""

import sys
import traceback
from email.utils import formatdate

import pytest

from pipelines.config import urls
from statestore.config import ObjectsConfig
from statestore.errors import InvalidConfig, Unavailable
from statestore.objects.open import open_objects
from tests.support.objects.loopback import Handler, serving, use_only

SECRET = "hunter2"
URLS = ["gs://bucket/a/b", "az://bucket/a/b/", "abfss://bucket@account.dfs.core.windows.net/a/b"]


class Fixed(Handler):
    """Answers with the server's status for the method. Every object is old, and has the body `stored`."""

    def respond(self, _body):
        self.server.paths.append(self.path.partition("?")[0].replace("%2F", "/"))
        headers = {"ETag": "1", "Last-Modified": formatdate(0, usegmt=True)}
        return self.server.statuses.get(self.command, 200), headers, b"stored"


@pytest.fixture
def server(monkeypatch):
    with serving(Fixed, statuses={}, paths=[]) as server:
        variables = {"GOOGLE_BASE_URL": server.url, "GOOGLE_BEARER_TOKEN": SECRET, "AZURE_STORAGE_ENDPOINT": server.url}
        variables |= {"AZURE_STORAGE_ACCOUNT_NAME": "account", "AZURE_STORAGE_SAS_TOKEN": f"sv=1&sig={SECRET}"}
        use_only(monkeypatch, variables)
        yield server


@pytest.fixture(params=URLS[:2])
def store(request, server):
    return open_objects(ObjectsConfig(request.param, attempts=1))


@pytest.mark.parametrize("url", URLS)
def test_a_url_names_the_bucket_and_the_prefix(server, url):
    assert b"stored" == open_objects(ObjectsConfig(urls.check_object_storage(url))).get("c")
    assert ["/bucket/a/b/c"] == server.paths
    with pytest.raises(ValueError, match="expected postgresql"):
        urls.check_sink(f"delta+{url}")


@pytest.mark.parametrize("url", ["gs://", "gs://a:b@c", "az://c/p?sig=x", "az://c/p#q", "abfss://c@host/p"])
def test_a_malformed_url_is_rejected(url):
    with pytest.raises(ValueError, match="without credentials"):
        urls.check_object_storage(url)


def test_a_missing_extra_is_named(server, monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(InvalidConfig, match=r"rollforward\[cloud\]"):
        open_objects(ObjectsConfig(URLS[0]))


@pytest.mark.parametrize("key", [SECRET, f'"{SECRET}"'])
def test_an_unreadable_key_is_reported_and_not_shown(server, monkeypatch, key):
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", key)
    with pytest.raises(InvalidConfig, match="cannot open") as raised:
        open_objects(ObjectsConfig(URLS[0]))
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(
    ("status", "kind", "fault"),
    [
        (401, InvalidConfig, "authentication"),
        (403, InvalidConfig, "authorization"),
        (429, Unavailable, "throttling"),
        (500, Unavailable, "unreachable"),
    ],
)
def test_an_error_has_its_cause_and_no_secret(server, store, tmp_path, status, kind, fault):
    server.statuses = dict.fromkeys(("GET", "HEAD", "PUT", "POST", "DELETE"), status)
    for call in (
        lambda: store.put("a", b""),
        lambda: store.head("a"),
        lambda: store.download("a", tmp_path / "a", 1),
        lambda: list(store.list("")),
        lambda: store.delete(["a"]),
        store.require_conditional_writes,
    ):
        with pytest.raises(kind, match=f"fault=`{fault}`") as raised:
            call()
        assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_a_stopped_server_is_unavailable(server, store):
    server.shutdown()
    server.server_close()
    with pytest.raises(Unavailable, match="Connection refused"):
        store.head("a")


def test_a_conditional_put_in_doubt_is_resolved_by_reading_back(server, store):
    server.statuses["PUT"] = 412
    assert not store.put_if_absent("a", b"other")
    server.statuses["PUT"] = 500
    assert store.put_if_absent("a", b"stored")
    with pytest.raises(Unavailable):
        store.put_if_absent("a", b"other")


def test_a_server_that_ignores_conditions_is_refused(store):
    with pytest.raises(InvalidConfig, match="ignores conditional writes"):
        store.require_conditional_writes()


@pytest.mark.parametrize("status", [200, 400])
def test_a_copy_that_leaves_an_object_old_is_no_refresh(server, store, status):
    server.statuses["PUT"] = status
    assert not store.refresh("a")


def test_a_missing_local_folder_is_not_a_missing_object(store, tmp_path):
    with pytest.raises(Unavailable, match="No such file"):
        store.download("a", tmp_path / "gone" / "a", 6)
