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
            while True:
                for source in select.select(list(peers), [], [])[0]:
                    if not (data := source.recv(65_536)):
                        return
                    peers[source].sendall(data)


class ReplicatedPostgres:
    """The address in `url` acts as a DNS name does: when it moves, open connections stay with their server."""

    def __init__(self):
        self.primary, self.standby = Postgres(), Postgres()
        self.standby.follow(self.primary)
        self._address = socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Forward)
        self._address.daemon_threads = True
        self.move_address()
        threading.Thread(target=self._address.serve_forever, daemon=True).start()
        self.url = f"postgresql+psycopg2://postgres@127.0.0.1:{self._address.server_address[1]}/postgres"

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
        self._address.shutdown()
        self._address.server_close()
        self.primary.close()
        self.standby.close()
