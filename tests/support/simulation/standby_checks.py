"""Checks that a standby never writes to Kafka, serves a read, or adds or deletes a snapshot."""

from contextlib import suppress

from statestore.errors import Unavailable
from statestore.local.standby_marker import marker_path
from statestore.server.hosted import HostedTasks
from tests.support.simulation.scheduler import SCHEDULER
from tests.support.simulation.trace import require


class StandbyChecks:
    def __init__(self, history):
        self._history = history
        # The threads that are in a standby's round.
        self._following = set()

    def is_following(self):
        return SCHEDULER.current in self._following

    def patches(self):
        """The attributes to replace while the history runs, each as (object, name, value)."""
        follow, objects = HostedTasks.follow, self._history.snapshots

        def marked(*arguments):
            self._following.add(SCHEDULER.current)
            try:
                return follow(*arguments)
            finally:
                self._following.remove(SCHEDULER.current)

        yield HostedTasks, "follow", marked
        for name in ("put", "put_if_absent", "delete"):
            yield objects, name, self._changing_only_pins(getattr(objects, name))

    def _changing_only_pins(self, request):
        def checked(keys, *arguments):
            if self.is_following():
                for key in [keys] if isinstance(keys, str) else keys:
                    require("/pins/" in key, f"a standby has changed {key}")
            return request(keys, *arguments)

        return checked

    def writes_nothing(self, request, sender):
        """Until its promotion begins, a standby's server does not use the task's transactional id."""
        if sender and (host := getattr(SCHEDULER.process.program, "host", None)) is not None:
            hosted = host.service._tasks
            ids = [
                each.spec.transactional_id for key, each in hosted._followers.items() if key not in hosted._restoring
            ]
            require(sender not in ids, f"a standby has sent {request} as {sender}")

    def serves_no_read(self):
        """Every read, scan, query and snapshot looks its task up in this way."""
        for host in (host for host in self._history.hosts.values() if host.is_up):
            for pipeline, name in host.service._tasks._followers:
                with suppress(Unavailable):
                    host.service._task({"pipeline": pipeline, "task": name})
                    require(False, f"the standby of {name} can be read")
            for task in host.tasks:
                require(not marker_path(task.spec.folder).exists(), f"{task.spec.name} is open on a standby's store")
