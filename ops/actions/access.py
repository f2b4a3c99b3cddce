"""The minimum Kafka ACLs that pipelines need, for `rollforward acls` and docs/guides/kafka.md.

A pipeline's topics, groups and transactional ids start with `<pipeline>-`. No other pipeline shares that prefix, so
prefixed ACLs grant no more than is needed. The exceptions are result topics from the SQL shell, INSERT INTO or a
`kafka_topic` property.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pipelines.config import names
from statestore.config import READER_GROUP

Resource = Literal["topic", "group", "transactional-id", "cluster"]


@dataclass(frozen=True)
class Access:
    """One ACL: operations on a resource or, if `prefixed`, on all resources whose names start with `name`."""

    resource: Resource
    name: str
    prefixed: bool
    operations: tuple[str, ...]
    why: str

    def command(self, user: str, *, servers: str, command_config: Path | None = None) -> str:
        """The `kafka-acls.sh` command that grants this access."""
        words = ["kafka-acls.sh --bootstrap-server", shlex.quote(servers)]
        if command_config is not None:
            words += ["--command-config", shlex.quote(str(command_config))]
        words += ["--add --allow-principal", shlex.quote(f"User:{user}")]
        words += [f"--operation {operation}" for operation in self.operations]
        words.append("--cluster" if self.resource == "cluster" else f"--{self.resource} {_quoted(self.name)}")
        return " ".join([*words, "--resource-pattern-type prefixed"] if self.prefixed else words)


def _quoted(word: str) -> str:
    """Quote a word for the shell, always with single quotes."""
    return "'" + word.replace("'", "'\\''") + "'"


def accesses(
    service: str,
    pipelines: Sequence[str],
    sources: Iterable[str],
    results: Iterable[str] = (),
    *,
    callbacks: bool = False,
) -> list[Access]:
    """The ACLs that these pipelines need to read the source topics and write the result topics.

    Result topics with a pipeline's prefix may be omitted. `callbacks` adds the ACLs for Kafka writes in `foreachBatch`.
    """
    commands = names.command_topic(service)
    found = [
        Access("topic", commands, False, _LOG, "the metastore's command topic; a restore deletes and recreates it"),
        Access(
            "transactional-id", service, False, ("Describe", "Write"), "fences concurrent writers of the command topic"
        ),
        Access("group", READER_GROUP, False, ("Describe",), "readers look this group up, but never join it"),
        Access(
            "cluster", "kafka-cluster", False, ("DescribeConfigs",), "only for doctor, which checks broker settings"
        ),
    ]
    for topic in sorted(set(sources)):
        found.append(Access("topic", topic, False, ("Read", "Describe", "DescribeConfigs"), "source topic"))
    for pipeline in pipelines:
        own = f"{pipeline}-"
        found += [
            Access(
                "topic",
                own,
                True,
                (*_OWN, "Alter"),
                "result, state and dead-letter topics; deploy creates them, rescale adds partitions, drop deletes state",
            ),
            Access(
                "transactional-id",
                own,
                True,
                ("Describe", "Write"),
                "transactions of the driver, its tasks and a rescale",
            ),
            Access(
                "group", own, True, ("Read", "Describe", "Delete"), "source offsets, committed for lag monitoring tools"
            ),
        ]
    own_prefixes = tuple(f"{pipeline}-" for pipeline in pipelines)
    for topic in sorted(set(results)):
        if not topic.startswith(own_prefixes):
            found.append(Access("topic", topic, False, _OWN, "result topic with a custom name"))
    if callbacks:
        why = "Kafka writes inside foreachBatch"
        found += [
            Access("transactional-id", "rollforward-", True, ("Describe", "Write"), f"transactions of {why}"),
            Access("group", "rollforward-", True, ("Read", "Describe"), f"the last batch of {why}"),
        ]
    return found


_LOG = ("Create", "Read", "Write", "Describe", "DescribeConfigs", "AlterConfigs", "Delete")
_OWN = _LOG
