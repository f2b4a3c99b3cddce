"""A PostgreSQL primary and its streaming standby behind one address, all on loopback."""

import select
import socket
import socketserver
import threading
from contextlib import suppress

from tests.support.databases import Postgres
from tests.support.waiting import await_


class _Forward(socketserver.BaseRequestHandler):
    def handle(self):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            peers = {self.request: target, target: self.request}
            last = target
            while True:
                for source in select.select(list(peers), [], [])[0]:
                    if not (data := source.recv(65_536)):
                        return
                    self.server.round_trips += source is target and last is not target
                    last = source
                    peers[source].sendall(data)


class Relay(socketserver.ThreadingTCPServer):
    """Forwards new connections to the PostgreSQL server on `target_port`, and counts the server's answers."""

    daemon_threads = True

    def __init__(self, target_port):
        super().__init__(("127.0.0.1", 0), _Forward)
        self.target_port, self.round_trips = target_port, 0
        self.url = f"postgresql+psycopg2://postgres@127.0.0.1:{self.server_address[1]}/postgres"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class ReplicatedPostgres:
    """The address in `url` acts as a DNS name does: when it moves, open connections stay with their server."""

    def __init__(self):
        self.primary, self.standby = Postgres(), Postgres()
        self.standby.follow(self.primary)
        self._address = Relay(self.primary.port)
        self.url = self._address.url

    def promote(self):
        """Promote the standby once it has caught up. The old primary keeps running, and keeps the address."""
        [(written,)] = self.primary.sql("SELECT pg_current_wal_flush_lsn()")
        await_("the replay", lambda: self.standby.sql(f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{written}'"))
        assert [(True,)] == self.standby.sql("SELECT pg_promote()")
        self.primary, self.standby = self.standby, self.primary

    def fail_over(self):
        """Promote the standby, and bring the old primary back as its standby."""
        self.promote()
        self.standby.follow(self.primary)

    def move_address(self):
        self._address.target_port = self.primary.port

    def close(self):
        self._address.close()
        self.primary.close()
        self.standby.close()
