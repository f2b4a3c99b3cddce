"""Stands in for the scheduler, the kubelet and the cluster's DNS: runs every pod of a namespace as processes.

Each pod gets a new loopback address. Volumes are folders, and the names of headless Services are lines of /etc/hosts.
Probes, restarts and graceful deletion follow the pod's specification. Resource limits and seccomp are not applied.
"""

import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
import traceback
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import count

import psutil

from tests.support.waiting import await_

_POLL_S = 0.5
_PROBES = ("startupProbe", "readinessProbe", "livenessProbe")


class Kubelet:
    def __init__(self, namespace, image, folder):
        self.namespace, self.image, self.folder = namespace, image, folder
        self.hosts, self.closed = folder / "hosts", threading.Event()
        self.hosts.touch()
        self._pods, self._errors, self._threads = {}, [], []
        self._addresses = (f"127.67.{os.getpid() % 256}.{number}" for number in count(1))
        self._in_thread(self._sync)

    def _in_thread(self, work):
        def run():
            try:
                work()
            except Exception:
                self._errors.append(traceback.format_exc())

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _sync(self):
        while not self.closed.wait(_POLL_S):
            found = {each["metadata"]["uid"]: each for each in self.namespace.all("pods").values()}
            new = {uid: Pod(self, found[uid], next(self._addresses)) for uid in found.keys() - self._pods.keys()}
            self._pods = self._pods | new
            for uid, pod in self._pods.items():
                if uid not in found or "deletionTimestamp" in found[uid]["metadata"]:
                    pod.deleted.set()
            self._publish([self._pods[uid] for uid in found])
            for pod in new.values():
                self._in_thread(pod.run)

    def _publish(self, pods):
        services, lines = self.namespace.all("services"), ["127.0.0.1 localhost"]
        for pod in pods:
            names = [pod.host]
            service = services.get(pod.spec.get("subdomain"))
            if service and service["spec"]["selector"].items() <= pod.metadata["labels"].items():
                assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
                names.insert(0, f"{pod.host}.{pod.spec['subdomain']}.{self.namespace.name}.svc.cluster.local")
            lines.append(f"{pod.address} {' '.join(names)}")
        # Containers have mounted this very file, so it is overwritten in place, and never shortened.
        text = ("\n".join(lines) + "\n").ljust(8192, "\n")
        if text != self.hosts.read_text():
            with self.hosts.open("r+") as file:
                file.write(text)

    def pods(self, component):
        """The running pods of the chart's component, by name."""
        running = (pod for pod in self._pods.values() if pod.is_running and not pod.deleted.is_set())
        mine = (pod for pod in running if pod.metadata["labels"].get("app.kubernetes.io/component") == component)
        return sorted(mine, key=lambda pod: pod.name)

    def await_(self, what, found, timeout_s=240):
        def checked():
            assert not self._errors, self._errors[0]
            crashed = [pod.name for pod in self._pods.values() if pod.restarts]
            assert not crashed, f"{crashed} restarted\n{self.tail()}"
            return found()

        return await_(what, checked, timeout_s, tail=self.tail, every_s=_POLL_S)

    def logs(self):
        """The pods' output, and the log files on their volumes."""
        files = [*self.folder.glob("pods/*/log"), *self.folder.glob("claims/*/rollforward/logs/**/*.log")]
        return {str(file.relative_to(self.folder)): file.read_text(errors="replace") for file in sorted(files)}

    def tail(self):
        return "\n".join(f"--- {name}\n{text[-2000:]}" for name, text in self.logs().items())

    def close(self):
        self.closed.set()
        for thread in self._threads:
            thread.join()
        assert not self._errors, self._errors[0]


class Pod:
    def __init__(self, kubelet, pod, address):
        self._kubelet, self._api, self._image = kubelet, kubelet.namespace, kubelet.image
        self.metadata, self.spec, self.address = pod["metadata"], pod["spec"], address
        (self.container,) = self.spec["containers"]
        self.name = self.metadata["name"]
        self.host = self.spec.get("hostname", self.name)
        self.folder = kubelet.folder / "pods" / f"{self.name}-{self.metadata['uid'][:4]}"
        self.deleted = threading.Event()
        self.is_running = self.is_ready = False
        self.restarts, self.exit_code = 0, None

    def run(self):
        user = self.spec["securityContext"]
        assert (self._image.user, self._image.group) == (user["runAsUser"], user["runAsGroup"])
        self._api.request("POST", f"pods/{self.name}/binding", {"metadata": self.metadata, "target": {"name": "node"}})
        self.folder.mkdir(parents=True)
        self.variables = self._variables()
        volumes = {volume["name"]: self._volume(volume) for volume in self.spec.get("volumes", ())}
        mounts = self.container.get("volumeMounts", ())
        self._mounts = [(volumes[each["name"]], each["mountPath"], each.get("readOnly", False)) for each in mounts]
        self._run_container()
        while self.spec["restartPolicy"] == "Always" and not self._ends_within(2):
            self.restarts += 1
            self._run_container()
        self._report("Failed" if self.exit_code else "Succeeded", {"terminated": {"exitCode": self.exit_code}})
        while not self._ends_within(_POLL_S):
            pass
        gone = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        if self.deleted.is_set():
            self._api.request("DELETE", f"pods/{self.name}", gone)

    def _ends_within(self, seconds):
        return self.deleted.wait(seconds) or self._kubelet.closed.is_set()

    def _variables(self):
        fields = {"status.podIP": self.address, "metadata.name": self.name}
        own = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self._api.plane.port)}
        for source in self.container.get("envFrom", ()):
            own |= self._api.secret(source["secretRef"]["name"])
        for variable in self.container.get("env", ()):
            match variable.get("valueFrom"):
                case None:
                    own[variable["name"]] = _expanded(variable.get("value", ""), own)
                case {"secretKeyRef": {"name": name, "key": key}}:
                    own[variable["name"]] = self._api.secret(name)[key]
                case other:
                    own[variable["name"]] = fields[other["fieldRef"]["fieldPath"]]
        return {**self._image.variables, "HOSTNAME": self.host, **own}

    def _volume(self, volume):
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        folder = self._kubelet.folder / "claims" / claim if claim else self.folder / volume["name"]
        folder.mkdir(parents=True, exist_ok=True)
        group = self.spec["securityContext"].get("fsGroup", 0)
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        if claim or "emptyDir" in volume:
            return folder
        given = volume.get("projected") or volume["secret"]
        for source in given.get("sources") or [{"secret": {"name": given["secretName"], **given}}]:
            for name, content in self._files(source).items():
                (folder / name).write_text(content)
                (folder / name).chmod(given["defaultMode"])
        return folder

    def _files(self, source):
        ((kind, given),) = source.items()
        if kind == "serviceAccountToken":
            pod = {"apiVersion": "v1", "kind": "Pod", "name": self.name, "uid": self.metadata["uid"]}
            return {given["path"]: self._api.token(self.spec["serviceAccountName"], boundObjectRef=pod)}
        if kind == "downwardAPI":
            values = {
                f"metadata.annotations['{name}']": text for name, text in self.metadata.get("annotations", {}).items()
            }
            values["metadata.namespace"] = self._api.name
            return {item["path"]: values[item["fieldRef"]["fieldPath"]] for item in given["items"]}
        name = given["name"]
        data = self._api.secret(name) if kind == "secret" else self._api.call("GET", f"configmaps/{name}")["data"]
        return {item["path"]: data[item["key"]] for item in given["items"]} if "items" in given else data

    def _run_container(self):
        words = [*self.container.get("command", self._image.entrypoint), *self.container["args"]]
        layer = self.folder / "layer"
        command = self._image.command(
            layer,
            [_expanded(word, self.variables) for word in words],
            host=self.host,
            address=self.address,
            hosts=self._kubelet.hosts,
            mounts=self._mounts,
            folder=self.container.get("workingDir"),
        )
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command, env=self.variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            self.is_running = True
            self._report("Running", {"running": {}})
            self._probe()
            if not self._kubelet.closed.is_set():
                self.send_signal(signal.SIGTERM)
                deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
                while self._process.poll() is None and time.monotonic() < deadline:
                    if self._kubelet.closed.wait(0.1):
                        break
        finally:
            self.send_signal(signal.SIGKILL)
            self.exit_code = self._process.wait()
            self.is_running = self.is_ready = False
            shutil.rmtree(layer)

    def _probe(self):
        """Probe the container until it exits, must be restarted, or its pod is deleted."""
        probes = {kind: self.container[kind] for kind in _PROBES if kind in self.container}
        due, failures = dict.fromkeys(probes, 0.0), dict.fromkeys(probes, 0)
        while self._process.poll() is None and not self._ends_within(_POLL_S):
            for kind in ["startupProbe"] if "startupProbe" in probes else list(probes):
                if time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probes[kind]["periodSeconds"]
                failures[kind] = 0 if self._answers(probes[kind]) else failures[kind] + 1
                has_failed = failures[kind] >= probes[kind]["failureThreshold"]
                if kind == "readinessProbe":
                    self.is_ready = not failures[kind] or (self.is_ready and not has_failed)
                    self._report("Running", {"running": {}})
                elif has_failed:
                    return
                elif kind == "startupProbe" and not failures[kind]:
                    del probes[kind]

    def _answers(self, probe):
        get = probe["httpGet"]
        (port,) = (each["containerPort"] for each in self.container["ports"] if each["name"] == get["port"])
        if get["scheme"] == "HTTPS":
            # The kubelet does not verify certificates either.
            context = ssl._create_unverified_context()
            connection = HTTPSConnection(self.address, port, timeout=probe["timeoutSeconds"], context=context)
        else:
            connection = HTTPConnection(self.address, port, timeout=probe["timeoutSeconds"])
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", get["path"])
            return connection.getresponse().status == 200
        return False

    def _report(self, phase, state):
        container = {"name": self.container["name"], "image": self.container["image"], "imageID": "", "state": state}
        status = {
            "phase": phase,
            "podIP": self.address,
            "conditions": [{"type": "Ready", "status": str(self.is_ready)}],
            "containerStatuses": [{**container, "ready": self.is_ready, "restartCount": self.restarts}],
        }
        body = {"metadata": {"uid": self.metadata["uid"]}, "status": status}
        answer = self._api.request("PATCH", f"pods/{self.name}/status", body)
        assert answer.ok or answer.status_code == 404, answer.text

    def processes(self):
        """The container's processes, its first one first."""
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(self._process.pid).children(recursive=True) if self._process.poll() is None else []
        return []

    def send_signal(self, number):
        for first in self.processes()[:1]:
            with suppress(psutil.NoSuchProcess):
                first.send_signal(number)

    def execute(self, *words, stdin=""):
        """Run a command in the container, as `kubectl exec` does, and return its output."""
        enter = ["nsenter", f"--target={self.processes()[0].pid}", "--mount", "--pid", "--uts", "--root", "--wd"]
        enter += [f"--setuid={self._image.user}", f"--setgid={self._image.group}"]
        done = subprocess.run(
            [*enter, *words], env=self.variables, input=stdin, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{done.stdout}\n{done.stderr}\n{self._kubelet.tail()}"
        return done.stdout


def _expanded(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)
