"""A real Airflow on loopback, in an environment that has only Airflow and the client."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import requests

from infra.ports import free_port
from tests import ROOT
from tests.support.environments import UV
from tests.support.waiting import await_

_COMPONENTS = {
    "api-server": (),
    "dag-processor": (),
    "scheduler": ("--skip-serve-logs",),
    "triggerer": ("--skip-serve-logs",),
}
# What each environment requires beyond the client's extra.
VERSIONS = {"lowest": ("apache-airflow==3.3.1",), "newest": ()}


def install(folder, version):
    """The folder of programs of an environment with the working tree's client. Airflow stays in `build/environments`."""
    environment = ROOT / "build" / "environments" / f"airflow-{version}"
    python, source = environment / "bin" / "python", folder / "client"
    shutil.copytree(ROOT / "client", source, ignore=shutil.ignore_patterns(".*", "__pycache__", "build"))
    options = ("--quiet", "--compile-bytecode", "--reinstall-package", "rollforward-client")
    subprocess.run([UV, "venv", "--quiet", "--allow-existing", "--python", sys.executable, environment], check=True)
    packages = (f"{source}[airflow]", *VERSIONS[version])
    subprocess.run([UV, "pip", "install", "--python", python, *options, *packages], cwd=folder, check=True)
    return python.parent


class Airflow:
    def __init__(self, folder, version):
        self.programs, self.home, port = install(folder, version), folder / "airflow", free_port()
        self.dags, self.url = self.home / "dags", f"http://127.0.0.1:{port}"
        self.dags.mkdir(parents=True)
        options = {
            "API__HOST": "127.0.0.1",
            "API__PORT": port,
            "API__BASE_URL": self.url,
            "CORE__EXECUTION_API_SERVER_URL": f"{self.url}/execution/",
            "CORE__HOSTNAME_CALLABLE": "socket.gethostname",
            "CORE__LOAD_EXAMPLES": False,
            "CORE__DAGS_ARE_PAUSED_AT_CREATION": False,
            "CORE__PARALLELISM": 2,
            "CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS": True,
            "DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL": 3600,
            "METRICS__STATSD_ON": False,
            "METRICS__OTEL_ON": False,
            "TRACES__OTEL_ON": False,
        }
        self.environment = {
            "PATH": f"{self.programs}:/usr/bin:/bin",
            "HOME": str(folder),
            "AIRFLOW_HOME": str(self.home),
            "DO_NOT_TRACK": "1",
            "SCARF_ANALYTICS": "false",
            **{f"AIRFLOW__{name}": str(value) for name, value in options.items()},
        }
        self._processes, self._http = {}, requests.Session()
        self.shell("airflow db migrate")

    def shell(self, line, **variables):
        environment = {**self.environment, **variables}
        done = subprocess.run(["sh", "-c", line], env=environment, cwd=self.home, capture_output=True, text=True)
        assert 0 == done.returncode, done.stdout + done.stderr
        return done.stdout

    def start(self, *names):
        for name in names or _COMPONENTS:
            with (self.home / f"{name}.out").open("ab") as log:
                how = {"env": self.environment, "cwd": self.home, "stdout": log, "stderr": log}
                command = [self.programs / "airflow", name, *_COMPONENTS[name]]
                self._processes[name] = subprocess.Popen(command, **how, start_new_session=True)
            if name == "api-server":
                self._http.headers["Authorization"] = f"Bearer {self.await_('its API', self._token)}"

    def _token(self):
        with suppress(requests.ConnectionError):
            return requests.get(f"{self.url}/auth/token", timeout=60).json()["access_token"]

    def stop(self, *names):
        for name in names or list(self._processes):
            process = self._processes.pop(name)
            family = psutil.Process(process.pid).children(recursive=True)
            # An orderly end lets the next triggerer take the triggers at once.
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(30 if names else 0)
            for pid in (process.pid, *(each.pid for each in family)):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

    def api(self, path, body=None):
        """The answer to a GET, or with a body to a POST. None for 404."""
        answer = self._http.request(
            "GET" if body is None else "POST", f"{self.url}/api/v2/{path}", json=body, timeout=120
        )
        assert answer.ok or answer.status_code == 404, answer.text
        return answer.json() if answer.ok else None

    def delete(self, path):
        self._http.delete(f"{self.url}/api/v2/{path}", timeout=120).raise_for_status()

    def runs(self, dag):
        return (self.api(f"dags/{dag}/dagRuns?order_by=id") or {}).get("dag_runs", [])

    def tasks(self, run):
        return {task["task_id"]: task for task in self.api(f"{_path(run)}/taskInstances")["task_instances"]}

    def states(self, run):
        return {name: task["state"] for name, task in self.tasks(run).items()}

    def result(self, run, task):
        return self.api(f"{_path(run)}/taskInstances/{task}/xcomEntries/return_value")["value"]

    def log(self, dag, task="*"):
        return "".join(
            file.read_text() for file in sorted(self.home.glob(f"logs/dag_id={dag}/*/task_id={task}/**/*.log"))
        )

    def await_(self, what, found):
        def tail():
            outputs = [f"{file.name}:\n{file.read_text()[-2500:]}" for file in self.home.glob("*.out")]
            return "\n".join([*outputs, self.log("*")[-6000:]])

        return await_(what, found, 150, every_s=1, tail=tail)

    def await_states(self, run, **states):
        """Wait until these tasks have these states. Another task's failure ends the wait."""

        def is_reached():
            found = self.states(run)
            failed = [task for task, state in found.items() if state == "failed" and states.get(task) != state]
            assert not failed, self.log(run["dag_id"], failed[0])[-6000:]
            return states.items() <= found.items()

        self.await_(states, is_reached)

    def close(self):
        self.stop()
        self._http.close()


def _path(run):
    return f"dags/{run['dag_id']}/dagRuns/{requests.utils.quote(run['dag_run_id'], safe='')}"
