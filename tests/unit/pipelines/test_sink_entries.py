"""The batches of a file sink's log are read and written a line at a time."""

import json
import tracemalloc

import pytest

from pipelines.tables.files.entries import Entries, content_of, rewritten
from statestore.errors import InvalidInput


def batch(file, urls):
    with file.open("wb") as stream:
        stream.writelines(content_of(json.dumps({"path": url, "action": "add"}).encode() for url in urls))
    return Entries([file])


def test_a_path_is_the_same_however_its_url_is_spelled(tmp_path):
    urls = ["file:///a%20b/ż", "file:/a%20b/%C5%BC", "s3a://bucket/a%20b/ż", "hdfs://host:8020/a%20b/ż", "/a%20b/ż"]
    assert [(url, "/a b/ż") for url in urls] == [(each.url, each.path) for each in batch(tmp_path / "0", urls)]
    assert [] == list(batch(tmp_path / "1", []))


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_large_batch_is_rewritten_in_little_memory(tmp_path, is_lost):
    urls = [f"file:/{'folder/' * 40}{number}" for number in range(40_000)]
    compacted, later = batch(tmp_path / "9.compact", urls), batch(tmp_path / "10", ["file:/later"])
    new = f"{urls[7]}-new"
    listed = batch(tmp_path / "19.compact", [*urls[:7], *urls[8:], "file:/later", new])
    exchanged = {url.removeprefix("file:") for url in (urls[7], new)}
    tracemalloc.start()
    try:
        for name, lines in rewritten({"9.compact": None if is_lost else compacted, "10": later}, listed, exchanged):
            with (tmp_path / f"new-{name}").open("wb") as stream:
                stream.writelines(content_of(lines))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [*urls[:7], *urls[8:], new] == [each.url for each in Entries(list(tmp_path.glob("new-*")))]
    assert peak < (tmp_path / "9.compact").stat().st_size / 2


def test_a_lost_batch_is_not_guessed_if_another_has_an_unlisted_file(tmp_path):
    batches = {"0": batch(tmp_path / "0", ["/foreign", "/a"]), "1": None}
    _, lines = next(rewritten(batches, batch(tmp_path / "9.compact", ["/a", "/b"]), ()))
    with pytest.raises(InvalidInput, match="has changed"):
        list(lines)
