"""A script's bundle as the command log holds it: in base64, and encrypted if it has a launch line.

Any argument, Spark property or file of the line may be a secret, so the whole archive is encrypted. That form is a format
byte, the id of one of the pipeline's `code_keys.py`, a nonce, and the archive under AES-256-GCM. A bundle without a launch
line is a plain ZIP archive, as is every bundle from before 0.7.0.

All versions of a pipeline share its key, so keeping a version takes nothing but its record in the log.
"""

from __future__ import annotations

import base64
import os
from contextlib import suppress
from dataclasses import replace

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from pipelines.config.names import code_key_topics
from pipelines.config.settings import Settings
from pipelines.metastore.embedded import execute
from pipelines.metastore.jobs import stored_archive
from pipelines.metastore.projection import Snapshot
from pipelines.metastore.registry import Registry
from pipelines.metastore.statement import Job, rewrite_code
from pipelines.scripts.deployment.bundle import Bundle
from pipelines.scripts.deployment.code_keys import ID_BYTES, CodeKeys, id_of
from pipelines.scripts.deployment.definition import Script, SourceKind
from statestore.errors import DataCorrupted, FormatUnsupported, InvalidConfig

_ZIP, _FORMAT = b"PK", b"\x01"
_HEADER_BYTES = len(_FORMAT) + ID_BYTES
_NONCE_BYTES = 12


def encode(settings: Settings, pipeline: str, script: Script, packed: bytes) -> str:
    """The text to store for the script's packed bundle. Raises `InvalidConfig` and Kafka's errors."""
    if not Bundle.read(packed).has_launch_line:
        return base64.b64encode(packed).decode()
    patterns = [value for query in script.queries for kind, value in query.sources if kind == SourceKind.PATTERN]
    key = CodeKeys(settings, pipeline).current(patterns)
    header, nonce = _FORMAT + id_of(key), os.urandom(_NONCE_BYTES)
    return base64.b64encode(header + nonce + AESGCM(key).encrypt(nonce, packed, header)).decode()


def decode(settings: Settings, pipeline: str, text: str) -> bytes:
    """The packed bundle in a stored text. Raises `InvalidConfig` without its key, `DataCorrupted` and Kafka's errors."""
    stored = base64.b64decode(text)
    if stored.startswith(_ZIP):
        return stored
    if not stored.startswith(_FORMAT):
        raise FormatUnsupported(
            "the script's code is stored in an unknown format", version=stored[:1].hex(), hint="upgrade Rollforward"
        )

    header, body = stored[:_HEADER_BYTES], stored[_HEADER_BYTES:]
    key = CodeKeys(settings, pipeline).find(header.removeprefix(_FORMAT))
    if key is None:
        raise InvalidConfig(
            "the script's code and launch line cannot be decrypted",
            pipeline=pipeline,
            key_topics=", ".join(code_key_topics(settings.service, pipeline)),
            hint="use the variables_key of the deploy, or without one allow Read on the key's topic; "
            "if the key is lost, repeat the deploy",
        )
    try:
        return AESGCM(key).decrypt(body[:_NONCE_BYTES], body[_NONCE_BYTES:], header)
    except InvalidTag, ValueError:
        raise DataCorrupted("the stored code is damaged", pipeline=pipeline, hint="restore the metastore") from None


def load(settings: Settings, registry: Registry, pipeline: str, code: str) -> Bundle:
    """The version of a pipeline's script with this fingerprint. Raises as `decode` and `stored_archive` do."""
    return Bundle.unpacked(decode(settings, pipeline, _stored(registry, pipeline, code)), code)


def without_shared_key(settings: Settings, registry: Registry) -> list[str]:
    """The pipelines whose code a new machine with these settings could not decrypt. Raises Kafka's errors."""
    found = []
    for row in registry.pipelines():
        stored = base64.b64decode(_stored(registry, row.name, row.script["code"])) if row.script else b""
        key_id = stored[len(_FORMAT) : _HEADER_BYTES]
        if stored.startswith(_FORMAT) and CodeKeys(settings, row.name).find_shared(key_id) is None:
            found.append(row.name)
    return found


def renew_key(settings: Settings, registry: Registry, pipeline: str, script: Script, encoded: str) -> None:
    """After a deploy of unchanged code, store it again if the log has it unencrypted or under another key.

    `encoded` is that deploy's bundle. This makes no new revision.
    """
    header = base64.b64decode(encoded)[:_HEADER_BYTES]
    if header.startswith(_ZIP):
        return
    stored = _stored(registry, pipeline, script.code)
    if base64.b64decode(stored).startswith(header):
        return
    # The stored bundle has the folders of the first deploy, to which relative paths must still lead.
    with suppress(InvalidConfig):
        encoded = encode(settings, pipeline, script, decode(settings, pipeline, stored))
    execute(rewrite_code(pipeline, Job(script.to_json(), (), encoded)), settings)


def renew_revisions(settings: Settings, registry: Registry, pipeline: str, script: Script, encoded: str) -> None:
    """Do as `renew_key` for the code of the earlier revisions, as far as this machine can read it."""
    header = base64.b64decode(encoded)[:_HEADER_BYTES]
    for code in {each.code for each in registry.pipeline(pipeline).revisions} - {script.code}:
        stored = _stored(registry, pipeline, code)
        if header.startswith(_FORMAT) and base64.b64decode(stored).startswith(header):
            continue
        # Only a revert needs this code, and reports why it cannot be read.
        with suppress(InvalidConfig, DataCorrupted, FormatUnsupported):
            renewed = encode(settings, pipeline, script, decode(settings, pipeline, stored))
            renew_key(settings, registry, pipeline, replace(script, code=code), renewed)


def _stored(registry: Registry, pipeline: str, code: str) -> str:
    with registry.engine.connect() as connection:
        return stored_archive(Snapshot(connection), pipeline, code)
