"""Keeps a script's environment variables, encrypted, in the snapshot storage, so that any machine can start its driver.

The object `<pipeline>/variables/<service>.<code hash>` holds a format byte, a nonce, and the values as JSON under
AES-256-GCM. The cipher's key is the SHA-256 of the setting `variables_key`. The object's name is authenticated too, so
the values of one script cannot be passed to another.
"""

import hashlib
import json
import os
from collections.abc import Mapping
from contextlib import closing

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from pipelines.config.settings import OFF, Settings
from pipelines.scripts.deployment.definition import Script
from pipelines.scripts.deployment.time_zone import TZ
from pipelines.scripts.deployment.variables import load as load_local
from statestore.errors import InvalidConfig
from statestore.objects.base import ObjectMissing, ObjectStore
from statestore.objects.open import open_objects

_FORMAT, _NONCE_BYTES = b"\x01", 12


class WrongKey(InvalidConfig):
    """The stored variables were encrypted with another key, or are damaged."""


def is_enabled(settings: Settings) -> bool:
    """Whether the settings have a key, and a snapshot storage that other machines may reach."""
    return bool(settings.variables_key) and settings.snapshot_url not in ("", OFF)


def save(settings: Settings, pipeline: str, code: str, variables: Mapping[str, str]) -> None:
    """Store the variables of the script with this code hash, if sharing is enabled. Raises the storage's errors."""
    if not is_enabled(settings):
        return
    name = _name(settings, pipeline, code)
    with closing(_objects(settings)) as objects:
        objects.put(name, _encrypted(settings, name, variables))


def load(settings: Settings, pipeline: str, code: str) -> dict[str, str] | None:
    """The stored variables; None if there are none or sharing is off. Raises `WrongKey` and the storage's errors."""
    if not is_enabled(settings):
        return None
    name = _name(settings, pipeline, code)
    try:
        with closing(_objects(settings)) as objects:
            return _decrypted(settings, pipeline, name, objects.get(name))
    except ObjectMissing:
        return None


def sealed(settings: Settings, pipeline: str, variables: Mapping[str, str]) -> str:
    """The variables as encrypted text, for a request to the pipeline's agent. Sharing must be enabled."""
    return _encrypted(settings, _name(settings, pipeline, ""), variables).hex()


def unsealed(settings: Settings, pipeline: str, text: str) -> dict[str, str]:
    """The inverse of `sealed`. Raises `WrongKey`."""
    return _decrypted(settings, pipeline, _name(settings, pipeline, ""), bytes.fromhex(text))


def deployed_variables(settings: Settings, pipeline: str, script: Script) -> dict[str, str]:
    """The script's variables. Shared ones come first: a later deploy on another machine may have changed them."""
    zone = {TZ: script.time_zone} if script.time_zone and TZ in script.variables else {}
    names = set(script.variables) - zone.keys()
    shared = load(settings, pipeline, script.code) if names else None
    if shared is not None and shared.keys() >= names:
        return shared | zone
    return load_local(settings.home, pipeline, script.code, sorted(names)) | zone


def delete(settings: Settings, pipeline: str) -> None:
    """Delete the stored variables of all versions of a pipeline, if sharing is enabled. Raises the storage's errors."""
    if is_enabled(settings):
        with closing(_objects(settings)) as objects:
            objects.delete([each.key for each in objects.list(_name(settings, pipeline, ""))])


def _name(settings: Settings, pipeline: str, code: str) -> str:
    return f"{pipeline}/variables/{settings.service}.{code[:16]}"


def _encrypted(settings: Settings, name: str, variables: Mapping[str, str]) -> bytes:
    nonce = os.urandom(_NONCE_BYTES)
    return (
        _FORMAT
        + nonce
        + _cipher(settings).encrypt(nonce, json.dumps(dict(variables)).encode(), _FORMAT + name.encode())
    )


def _decrypted(settings: Settings, pipeline: str, name: str, body: bytes) -> dict[str, str]:
    nonce, encrypted = body[1 : 1 + _NONCE_BYTES], body[1 + _NONCE_BYTES :]
    try:
        return dict(json.loads(_cipher(settings).decrypt(nonce, encrypted, body[:1] + name.encode())))
    except InvalidTag, ValueError:
        hint = "use the variables_key of the deploy, or repeat the deploy with this one"
        raise WrongKey("the script's stored variables cannot be decrypted", pipeline=pipeline, hint=hint) from None


def _cipher(settings: Settings) -> AESGCM:
    return AESGCM(hashlib.sha256(os.fsencode(settings.variables_key)).digest())


def _objects(settings: Settings) -> ObjectStore:
    config = settings.snapshot_config()
    assert config is not None
    return open_objects(config.objects)
