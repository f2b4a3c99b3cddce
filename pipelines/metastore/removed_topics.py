"""Records the topics that a script's query no longer reads, in the script's `removed_topics`.

Their results stay in the query's state and sink, and no backfill can compute them again. An entry ends when the query
reads the same topic again, or starts fresh with another sink.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from pipelines.metastore.pipeline_body import PipelineBody
from pipelines.metastore.replacement import retired_stages
from statestore.errors import InvalidConfig
from statestore.runtime.clock import now_ms

_FIELD = "removed_topics"


def with_removed_topics(
    old: PipelineBody, script: Mapping[str, Any], topic_id: Callable[[str], str], fresh: Collection[str] = ()
) -> dict[str, Any]:
    """The `script` that follows the one of `old`, with the topics that its queries have lost now or earlier."""

    def id_of(topic: str) -> str:
        # A query on Spark has its own credentials, which may allow more than the service's.
        with suppress(InvalidConfig):
            return topic_id(topic)
        return ""

    records = {query["name"]: query for query in old["script"]["queries"]}
    retired, removed = retired_stages(old), dict(old["script"].get(_FIELD, {}))
    for query in script["queries"]:
        name, before, read = query["name"], records.get(query["name"]), _topics_of(query)
        entries = removed.pop(name, [])
        if before is None:
            had = {each.topic for stage in retired.get(name, [])[:1] for each in stage.read_inputs.values()}
        elif name in fresh and before["sink"] != query["sink"]:
            continue
        else:
            had = _topics_of(before)
        # A topic that was created again under its name does not have the old records.
        entries = [each for each in entries if each[0] not in read - had or each[1] != id_of(each[0])]
        entries += [[topic, id_of(topic), now_ms()] for topic in sorted(had - read)]
        if entries:
            removed[name] = entries
    others = {field: value for field, value in script.items() if field != _FIELD}
    return {**others, _FIELD: removed} if removed else others


def _topics_of(query: Mapping[str, Any]) -> set[str]:
    """If a query on Spark starts after the script's first wait, only its `sources` follow the code."""
    if query.get("stages") or not query.get("sources"):
        return set(query.get("topics", ()))
    subscribed = (value for kind, value in query["sources"] if kind == "subscribe")
    return {topic.strip() for value in subscribed for topic in value.split(",")} - {""}
