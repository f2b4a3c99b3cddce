"""S3 and Azure report a failed delete inside a successful reply. A small server on loopback does the same."""

import re
from contextlib import closing
from http import HTTPStatus
from unittest.mock import Mock

import pytest

from statestore.config import ObjectsConfig
from statestore.errors import InvalidConfig, Unavailable
from statestore.objects.open import open_objects
from tests.support.objects.loopback import Handler, serving, use_only

S3_CODES = {403: "AccessDenied", 404: "NoSuchKey", 500: "InternalError", 503: "SlowDown"}
bulk = pytest.mark.parametrize("store", ["s3", "az"], indirect=True)


class Deletions(Handler):
    """Each attempt to delete a key gets the next of its `statuses`, and succeeds once they are used up."""

    def status_of(self, key):
        self.server.attempts.append(key)
        return (self.server.statuses.get(key) or [202]).pop(0)

    def respond(self, body):
        if self.command == "DELETE":
            return self.status_of(self.path.rpartition("/")[2]), {}, b""
        return self.azure(body.decode()) if "comp=batch" in self.path else self.s3(body.decode())

    def azure(self, body):
        status = HTTPStatus(self.status_of(re.search(r"DELETE \S*?/(\w+)[? ]", body)[1]))
        part = f"Content-ID: 0\r\n\r\nHTTP/1.1 {status.value} {status.phrase}\r\n\r\n"
        return 202, {"Content-Type": "multipart/mixed; boundary=b"}, f"--b\r\n{part}--b--\r\n".encode()

    def s3(self, body):
        if not self.server.has_bulk:
            return 501, {}, b"<Error><Code>NotImplemented</Code></Error>"
        codes = {key: S3_CODES.get(self.status_of(key)) for key in re.findall("<Key>(.*?)</Key>", body)}
        errors = "".join(f"<Error><Key>{key}</Key><Code>{code}</Code></Error>" for key, code in codes.items() if code)
        return 200, {}, f"<DeleteResult>{errors}</DeleteResult>".encode()


@pytest.fixture
def server(monkeypatch):
    with serving(Deletions, statuses={}, attempts=[], has_bulk=True) as server:
        variables = dict.fromkeys(("GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT", "AWS_ENDPOINT_URL"), server.url)
        variables |= dict.fromkeys(("GOOGLE_BEARER_TOKEN", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "test")
        variables |= {"AZURE_STORAGE_ACCOUNT_NAME": "account", "AZURE_STORAGE_SAS_TOKEN": "sv=1&sig=test"}
        use_only(monkeypatch, variables)
        yield server


@pytest.fixture
def store(request, server):
    config = ObjectsConfig(f"{request.param}://bucket", server.url, region="us-east-1", addressing="path", attempts=2)
    with closing(open_objects(config)) as store:
        yield store


@bulk
def test_only_the_failed_deletions_are_retried(server, store):
    server.statuses = {"a": [500], "b": [503], "c": [404]}
    store.delete(["a", "b", "c", "d"])
    assert ["a", "a", "b", "b", "c", "d"] == sorted(server.attempts)


@bulk
@pytest.mark.parametrize(
    ("status", "kind", "fault", "attempts"),
    [(403, InvalidConfig, "authorization", 1), (503, Unavailable, "throttling", 2)],
)
def test_a_lasting_failure_has_its_cause(server, store, status, kind, fault, attempts):
    server.statuses = {"a": [status] * 3}
    with pytest.raises(kind, match=f"fault=`{fault}`"):
        store.delete(["a"], check := Mock())
    assert attempts == len(server.attempts) == check.call_count


@pytest.mark.parametrize("store", ["az"], indirect=True)
def test_a_protected_blob_is_no_outage_and_hides_none(server, store):
    server.statuses = {"protected": [409, 409], "failing": [500, 500]}
    with pytest.raises(InvalidConfig, match="immutability"):
        store.delete(["protected"])
    with pytest.raises(Unavailable, match="failing"):
        store.delete(["failing", "protected"])


@pytest.mark.parametrize(("store", "deleted"), [("s3", 2), ("az", 3), ("gs", 3)], indirect=["store"])
def test_no_request_follows_a_failed_check(server, store, deleted):
    # S3's first check is for the bulk request that it rejects.
    server.has_bulk = False
    check = Mock(side_effect=[None] * 3 + [Unavailable("too late")] * 20)
    with pytest.raises(Unavailable, match="too late"):
        store.delete(map(str, range(20)), check)
    assert deleted == len(server.attempts)


@pytest.mark.parametrize(("store", "expected"), [("s3", False), ("az", True), ("gs", True)], indirect=["store"])
def test_the_listings_of_an_unknown_server_are_not_trusted(store, expected):
    assert expected == store.has_consistent_listings
