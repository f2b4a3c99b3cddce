"""What a task's commit says beside its input offsets: who made it, and where its stores stand.

The note is the metadata of the consumer group's offsets, so it becomes true with the transaction that commits them:

    {"v":1,"owner":"<who>","number":<n-th commit>,"stores":{"<store>":["<changelog topic id>",<next offset>]},
     "times":[<stream time of each store, in the same order>],"inputs":{"<input topic>":"<topic id>"}}

`inputs` and `times` are optional. Each is left out if it is empty or does not fit; `inputs` gets the room first.

A task reads it after it has fenced older owners, and knows then which version of its stores is committed. About 60
stores fit into the 4096 bytes that the broker allows. Offsets that another program has committed have no note.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field

from statestore.local.checkpoint import ChangelogPosition

_VERSION = 1
# The broker's default `offset.metadata.max.bytes`.
_BYTES_MAX = 4096


@dataclass(frozen=True)
class CommitNote:
    """`number` grows by one with every commit of the task, whoever makes it."""

    owner: str = ""
    number: int = 0
    stores: dict[str, ChangelogPosition] = field(default_factory=dict)
    stream_times: dict[str, int] = field(default_factory=dict)
    input_ids: dict[str, str] = field(default_factory=dict)

    def encode(self) -> str:
        """As text."""
        stores = {name: [at.topic_id, at.offset] for name, at in self.stores.items()}
        fields = {"v": _VERSION, "owner": self.owner, "number": self.number, "stores": stores}
        times = [self.stream_times.get(name, -1) for name in stores] if self.stream_times else []
        for name, value in (("inputs", self.input_ids), ("times", times)):
            if value and len(json.dumps({**fields, name: value}, separators=(",", ":"))) <= _BYTES_MAX:
                fields[name] = value
        return json.dumps(fields, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> CommitNote | None:
        """None for what is no note, or one of another version."""
        try:
            fields = json.loads(text)
            if fields["v"] != _VERSION:
                return None
            stores = {
                name: ChangelogPosition(topic_id, offset) for name, (topic_id, offset) in fields["stores"].items()
            }
            times = {name: at for name, at in zip(stores, fields.get("times", ()), strict=False) if at >= 0}
            return cls(fields["owner"], fields["number"], stores, times, dict(fields.get("inputs", {})))
        except (ValueError, TypeError, KeyError):
            return None
