"""A model of object storage."""

import json
import re
import time
from contextlib import contextmanager

from statestore.errors import Unavailable
from statestore.objects.base import ObjectInfo, ObjectMissing, ObjectStore
from tests.support.simulation.faults import STORAGE, STORAGE_REPLY
from tests.support.simulation.scheduler import SCHEDULER, travel

_RANDOM_NAME = re.compile(r"[0-9a-f]{64}")


class Objects(ObjectStore):
    """A request can fail before or after it has taken effect. `stored` has each object's body and time."""

    url = "simulated"

    def __init__(self, faults):
        self._faults = faults
        self.stored = {}

    @contextmanager
    def _request(self):
        travel()
        if self._faults.strikes(STORAGE):
            raise Unavailable("object storage does not answer")
        yield
        if self._faults.strikes(STORAGE_REPLY):
            raise Unavailable("the reply of object storage was lost")

    def put(self, key, body):
        with self._request():
            self.stored[key] = body, time.time()

    def put_if_absent(self, key, body):
        with self._request():
            return self.stored.setdefault(key, (body, time.time()))[0] == body

    def get(self, key):
        with self._request():
            if key not in self.stored:
                raise ObjectMissing("object does not exist", key=key)
            return self.stored[key][0]

    def _info(self, key):
        body, modified_at_s = self.stored[key]
        return ObjectInfo(key, len(body), modified_at_s)

    def head(self, key):
        with self._request():
            return self._info(key) if key in self.stored else None

    def list(self, prefix):
        with self._request():
            # RocksDB's files hold random ids, so their hashes must not decide the order.
            keys = sorted(
                (key for key in self.stored if key.startswith(prefix)), key=lambda key: _RANDOM_NAME.sub("", key)
            )
            return iter([self._info(key) for key in keys])

    def delete(self, keys, before_request=lambda: None):
        before_request()
        with self._request():
            for key in keys:
                self.stored.pop(key, None)

    def refresh(self, key):
        with self._request():
            if key in self.stored:
                self.stored[key] = self.stored[key][0], time.time()
            return key in self.stored

    def upload(self, path, key):
        self.put(key, path.read_bytes())

    def download(self, key, path, size=None):
        path.write_bytes(self.get(key))


def damage_snapshot(stored):
    """Zero a file of a recent snapshot, or give its manifest the files of the task's previous one."""
    manifests, random = [key for key in stored if "/manifests/" in key], SCHEDULER.random
    if not manifests:
        return
    key = random.choice(manifests[-2:])
    task, manifest = key.partition("manifests/")[0], json.loads(stored[key][0])
    earlier = [each for each in manifests if task < each < key]
    # A garbage collection in progress may be about to delete the earlier files.
    if earlier and random.random() < 0.6 and not any("/marks/" in each for each in stored):
        manifest["files"] = json.loads(stored[max(earlier)][0])["files"]
        stored[key] = json.dumps(manifest).encode(), stored[key][1]
    else:
        key = f"{task}files/{random.choice(manifest['files'])['sha256']}"
        stored[key] = bytes(len(stored[key][0])), stored[key][1]
