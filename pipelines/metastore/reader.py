"""The reading half of a service's metastore. Unlike the writer in `service.py`, it needs neither SQL's parser nor its planner."""

from sqlalchemy import Engine

from pipelines.config.settings import Settings
from pipelines.metastore import trust
from pipelines.metastore.database import open_database, prepare
from pipelines.metastore.degraded import Fault
from pipelines.metastore.follower import Follower
from pipelines.metastore.log import CommandLog
from pipelines.metastore.membership import require_member
from pipelines.metastore.projection import Projection


class MetastoreReader:
    """Applies one service's command log to its database. Call `close` when done."""

    def __init__(self, settings: Settings, engine: Engine | None = None) -> None:
        config = settings.kafka_config()
        self.service = settings.service
        self._own_engine = engine is None
        self._engine = engine or open_database(settings.metastore)
        self.log = CommandLog(config, settings.service, replication=settings.replication_factor)
        self._authenticator = trust.Authenticator(self._engine, settings.variables_key)
        self.projection = Projection(self._engine, settings.service, self._authenticator.after_write)
        self._follower = Follower(self.log, self.projection)

    def close(self) -> None:
        """Close the database connections, unless the caller supplied the engine."""
        if self._own_engine:
            self._engine.dispose()

    def prepare(self) -> None:
        """Recreate the tables, in case the database has come back without them."""
        prepare(self._engine)

    def refresh(self) -> Fault | None:
        """Catch up with the log. Returns its fault, if it has one. Raises `Unavailable` if Kafka is unreachable."""
        fault = self._follower.catch_up()
        self._authenticator.catch_up()
        return fault

    def require_member(self) -> None:
        """Raise `NotAMember` if this machine is a stranger to the service, as far as its database has read the log."""
        require_member(self._engine)
