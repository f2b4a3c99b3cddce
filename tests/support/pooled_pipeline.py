"""A running SQL pipeline on a pool of store servers."""

import threading
from collections import Counter

from ops.drivers.driver_status import status
from tests.support.feed import SQL, Feed, create_topic, differences
from tests.support.pipeline import PipelineUnderTest
from tests.support.stores import digest_differences


class Running:
    """A pipeline whose query is named `totals`, under a steady input."""

    def __init__(self, pool, name, seed):
        self.pool, self.name, kafka = pool, name, pool.settings.bootstrap_servers
        create_topic(kafka, name)
        self.feed = Feed(kafka, name, seed=seed)
        self.pipeline = PipelineUnderTest(pool.settings, name, SQL.format(topic=name))
        self.pipeline.log = pool.settings.home / f"{name}.log"
        self._sending, self._ended = threading.Lock(), threading.Event()
        self.pipeline.start()
        threading.Thread(target=self._send, daemon=True).start()

    def _send(self):
        while not self._ended.wait(0.4):
            with self._sending:
                self.feed.send(60)

    def homes(self):
        """The number of each task's server, as the living driver reports it."""
        row, driver = self.pipeline.registry.driver(self.name), self.pipeline.process
        servers = row.servers if row is not None and row.pid == driver.pid and driver.poll() is None else []
        return {task: self.pool.addresses.index(server["socket"]) for server in servers for task in server["tasks"]}

    def await_spread(self, *numbers):
        """Wait until these servers have equal shares of the tasks, and a batch has run since."""
        wanted = dict.fromkeys(numbers, self.pool.settings.tasks // len(numbers))
        self.pipeline.await_(f"tasks on {wanted}", lambda: wanted == Counter(self.homes().values()), 60)
        batches = self.pipeline.batches()
        self.pipeline.await_("a batch", lambda: self.pipeline.batches() > batches, 60)
        return self.homes()

    def await_standbys(self):
        """Wait until every standby is ready and has a batch that was not finished yet. Returns them."""
        registry = self.pipeline.registry
        batch = status(registry, self.name).newest_batches.get("totals", -1)

        def are_ready():
            standbys = status(registry, self.name).standbys
            return standbys and all(each["state"] == "ready" and each["batch"] > batch for each in standbys)

        self.pipeline.await_("the standbys", are_ready, 120)
        return status(registry, self.name).standbys

    def await_promotion(self, number, since):
        """Wait until this server runs all tasks. It must not have restored any."""
        self.await_spread(number)
        self.pipeline.await_("the report of a recovery", lambda: self.recoveries(since), 60)
        assert {plan["way"] for plan in self.recoveries(since)} <= {"nothing", "roll forward"}

    def recoveries(self, since):
        return [row.plan for row in self.pipeline.registry.recoveries(self.name, since=since)]

    def require_exact(self):
        with self._sending:
            self.pipeline.await_("the input is processed", self.pipeline.caught_up(self.feed.sent), 60)
            assert [] == differences(self.feed.bootstrap, self.name, self.feed)
            assert [] == digest_differences(self.pipeline)

    def close(self):
        self._ended.set()
        self.pipeline.close()
