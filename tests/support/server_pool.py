"""A pool of standalone store servers: real processes with TLS, each with its own folder."""

import json
import subprocess
import sys

from typer.testing import CliRunner

from infra.ports import free_port
from ops.actions.server_pool import UNREACHABLE, describe_server
from ops.cli.main import app
from ops.machine.environment import driver_environment
from tests.support.certificates import secrets
from tests.support.waiting import await_


class Pool:
    """`count` addresses, which `settings` lists, on `hosts` loopback addresses in turn. No server runs until `serve` is called."""

    def __init__(self, settings, folder, count, monkeypatch, hosts=1):
        names = [f"127.0.0.{1 + number}" for number in range(hosts)]
        for variable, value in secrets(folder / "tls", addresses=names).items():
            monkeypatch.setenv(variable, value)
        self.addresses = [f"tls://{names[number % hosts]}:{free_port()}" for number in range(count)]
        self.folders = [folder / f"states-{number}" for number in range(count)]
        self.settings = settings.model_copy(update={"store_server_addresses": self.addresses})
        self.environment = driver_environment(self.settings)
        self.servers = {}

    def serve(self, *numbers, flags=()):
        """Start these servers, and wait until they answer."""
        for number in numbers:
            where = ["--listen", self.addresses[number], "--states", self.folders[number], *flags]
            with self.folders[number].with_suffix(".log").open("ab") as log:
                command = self.on_host(number, [sys.executable, "-m", "pipelines.store_server", *where])
                self.servers[number] = subprocess.Popen(command, env=self.environment, stderr=log)
        await_("the servers", lambda: all(self.member(number).state != UNREACHABLE for number in numbers))

    def on_host(self, _number, command):
        """The command line that runs `command` on this server's machine."""
        return command

    def member(self, number):
        return describe_server(self.settings, self.addresses[number])

    def command(self, *words, code=0):
        """Run a `rollforward` command, and return its JSON."""
        result = CliRunner().invoke(app, [*words, "--json"], env=self.environment, catch_exceptions=False)
        assert code == result.exit_code, result.output
        return json.loads(result.stdout)

    def close(self):
        for server in self.servers.values():
            server.kill()
            server.wait()
