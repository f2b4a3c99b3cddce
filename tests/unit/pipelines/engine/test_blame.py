"""Which exceptions are outages, and which outcomes of reruns blame a record."""

import errno
import random
import socket
import urllib.error
import urllib.request
from itertools import count

import pytest

from pipelines.driver.recent_failures import FailedRow, RecentFailures
from pipelines.engine.user_errors import user_error
from pipelines.operators.blame import Survey, is_at_fault, is_outage, suggests_outage
from pipelines.reads.dead_letters import kind_of


@pytest.fixture
def closed_port():
    """A port of this test on which nothing listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


def with_requests(port):
    import requests

    session = requests.Session()
    session.trust_env = False
    session.get(f"http://127.0.0.1:{port}")


def with_urllib(port):
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}")


def with_urllib3(port):
    import urllib3

    urllib3.request("GET", f"http://127.0.0.1:{port}", retries=0)


def with_psycopg2(port):
    import psycopg2

    psycopg2.connect(host="127.0.0.1", port=port, user="u", password="p", dbname="d")


def with_grpc(port):
    import grpc

    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        channel.unary_unary("/a/b")(b"")


@pytest.mark.parametrize("connect", [with_requests, with_urllib, with_urllib3, with_psycopg2, with_grpc])
def test_a_refused_connection_is_an_outage_in_every_library(connect, closed_port):
    with pytest.raises(Exception, match=r"(?i)refused") as raised:
        connect(closed_port)
    assert is_outage(raised.value)


def test_the_classes_of_libraries_are_outages_without_a_cause():
    import botocore.exceptions
    import requests

    errors = [
        botocore.exceptions.EndpointConnectionError(endpoint_url="u"),
        botocore.exceptions.ReadTimeoutError(endpoint_url="u"),
        requests.ReadTimeout(),
        socket.gaierror(-2, "unknown name"),
        OSError(errno.EHOSTUNREACH, "no route"),
        urllib.error.URLError(TimeoutError()),
        urllib.error.HTTPError("u", 503, "busy", None, None),
        # As in redis and httpx.
        type("BusyLoadingError", (type("ConnectionError", (Exception,), {}),), {})(),
        type("ReadError", (type("NetworkError", (Exception,), {}),), {})(),
    ]
    assert [] == [each for each in errors if not is_outage(each)]


@pytest.mark.parametrize("link", ["__cause__", "__context__", "group"])
def test_an_outage_is_found_anywhere_in_the_chain(link):
    inner = KeyError("k")
    if link == "group":
        inner = ExceptionGroup("some", [KeyError("k"), ExceptionGroup("more", [TimeoutError()])])
    else:
        setattr(inner, link, TimeoutError())
    outer = ValueError("v")
    outer.__context__, outer.__suppress_context__ = inner, True
    assert is_outage(outer)


def test_a_records_own_fault_is_no_outage():
    import psycopg2.errors

    circular = ValueError("could not convert 'ConnectionError: timed out'")
    circular.__context__ = circular
    errors = [
        circular,
        FileNotFoundError(errno.ENOENT, "TimeoutError"),
        urllib.error.HTTPError("u", 404, "unknown", None, None),
        urllib.error.URLError("unknown url type"),
        psycopg2.errors.UniqueViolation(),
        type("ProductUnavailable", (Exception,), {})(),
    ]
    assert [] == [each for each in errors if is_outage(each)]


def test_a_record_is_at_fault_if_it_always_fails_and_the_witness_never():
    assert is_at_fault(lambda: True, lambda: True, is_first=True)
    assert not is_at_fault(lambda: True, lambda: False, is_first=True)
    assert not is_at_fault(lambda: False, lambda: True, is_first=False)


@pytest.mark.parametrize("period", range(2, 40))
def test_code_that_fails_every_nth_call_blames_no_record(period):
    for start in range(period):
        calls = count(start)
        assert not is_at_fault(lambda c=calls: not next(c) % period, lambda c=calls: next(c) % period, is_first=True)


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
def test_code_that_fails_at_random_blames_no_record(share):
    draw = random.Random(7).random
    assert not any(is_at_fault(lambda: draw() < share, lambda: draw() >= share, is_first=True) for _ in range(20_000))


def test_the_reason_of_an_exception_group_is_its_last_member():
    text = """\
  + Exception Group Traceback (most recent call last):
  |   File "/home/u/job.py", line 9, in parse
  | ExceptionGroup: some (1 sub-exception)
  +-+---------------- 1 ----------------
    | Traceback (most recent call last):
    |   File "/home/u/job.py", line 3, in part
    | KeyError: 'x'
    +------------------------------------
"""
    assert "user code failed: KeyError: 'x' (traceback: job.py:3 in part)" == user_error(text)


@pytest.mark.parametrize(
    ("kind", "rest"),
    [
        ("user code failed: json.decoder.JSONDecodeError", ": secret (traceback: job.py:3 in f)"),
        ("expression failed: [DIVIDE_BY_ZERO]", " Division by zero"),
        ("expression failed: cannot compute column A", ": SHARE: Traceback"),
        ("expression failed", ": secret"),
        ("value is null", ""),
    ],
)
def test_the_category_of_a_reason_names_the_error_and_quotes_no_record(kind, rest):
    assert kind == kind_of(kind + rest)


def test_rows_that_fail_alike_are_counted_once_each_over_the_batches_of_a_minute():
    recent = RecentFailures()
    rows = [("a", 0, None, 0), ("a", 0, None, 0), ("b", 0, None, 1), ("a", 59_999, None, 0), ("a", 60_000, None, 0)]
    assert [1, 1, 1, 2, 2] == [recent.add(FailedRow(*each)) for each in rows]
    recent.forget_batch(60_000)
    assert 2 == recent.add(FailedRow("a", 60_000, None, 1))
    assert [1, 1, 3] == [recent.add(FailedRow("c", 60_000, key, row)) for row, key in enumerate([b"k", b"k", b"l"])]


@pytest.mark.parametrize(
    ("name", "found", "survey", "expected"),
    [
        ("KeyError", 3, None, False),
        ("KeyError", 4, Survey(tried=8, failed=4, distinct=2), True),
        ("KeyError", 4, Survey(tried=9, failed=4, distinct=4), False),
        ("KeyError", 8, Survey(tried=9, failed=8, distinct=1), False),
        ("RuntimeError", 4, None, True),
        ("RuntimeError", 1, Survey(tried=8, failed=4, distinct=4), True),
        ("RuntimeError", 3, Survey(tried=9, failed=4, distinct=4), False),
        ("RuntimeError", 3, Survey(tried=4, failed=3, distinct=3), False),
    ],
)
def test_how_many_rows_must_fail_alike_to_suggest_an_outage(name, found, survey, expected):
    assert expected == suggests_outage(name, found, lambda: survey, similar_max=3)
