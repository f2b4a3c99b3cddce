"""A Kubernetes cluster of one node, with a real kubelet and containerd, inside an `Isolation`."""

import json
import resource
import sys
from pathlib import Path

from infra.jars import default_cache
from tests.support import conda
from tests.support.kubernetes.isolation import ADDRESS, Isolation
from tests.support.kubernetes.node_images import REPOSITORY
from tests.support.needs import require_program
from tests.support.waiting import await_

# Inside the isolation.
HOME = "/var/lib/cluster"
_SUBJECTS = {
    "server": "/CN=server",
    "admin": "/O=system:masters/CN=admin",
    "node": "/O=system:nodes/CN=system:node:node",
}
_SERVICES, _PODS = "10.96.0.0/24", "10.200.0.0/24"
# A deleted claim uses up its volume.
_VOLUMES = 12
_CONTAINERD = f"""version = 2
disabled_plugins = [
  "io.containerd.internal.v1.opt", "io.containerd.internal.v1.tracing", "io.containerd.tracing.processor.v1.otlp",
  "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs",
]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{REPOSITORY}:pause"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{HOME}/cni"}}
"""


def _flags(**values):
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]


class Node(Isolation):
    def __init__(self, folder, *, seconds_max):
        for program in ("containerd", "runc", "iptables", "ip", "openssl"):
            require_program(program)
        programs = (
            conda.installed("kubernetes-node=1.34.3", "kubernetes-client=1.34.3"),
            conda.installed("kubernetes-server=1.34.3", "etcd=3.4.16"),
            conda.installed("kubernetes-helm=4.2.0"),
        )
        variables = {
            "PATH": ":".join([*map(str, programs), "/usr/sbin:/usr/bin:/sbin:/bin"]),
            "HOME": HOME,
            "KUBECONFIG": f"{HOME}/admin.conf",
            "XDG_CACHE_HOME": str(default_cache().parent),
            "KUBECACHEDIR": f"{HOME}/cache",
            "HELM_CACHE_HOME": f"{HOME}/cache",
            "TMPDIR": "/var/tmp",
            "LANG": "C.UTF-8",
        }
        super().__init__(folder, seconds_max=seconds_max, variables=variables)

    def write(self, name, content):
        """Write text, or else JSON, to a file below `HOME`, and return its path inside."""
        file = self.folder / HOME[1:] / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content))
        return f"{HOME}/{name}"

    def kubectl(self, *words, **options):
        return self.run("kubectl", *words, **options).stdout

    def apply(self, *objects):
        self.kubectl(
            "apply", "--filename", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        )

    def boot(self, layout):
        """Start the cluster, with the images of an OCI layout."""
        self._write_credentials()
        self._start_api()
        self._start_runtime(layout)
        self._await("the API server", "kubectl", "get", "--raw", "/readyz")
        common = _flags(kubeconfig=f"{HOME}/admin.conf", leader_elect="false", secure_port=0)
        keys = _flags(root_ca_file=f"{HOME}/ca.crt", service_account_private_key_file=f"{HOME}/server.key")
        self.start("controllers", "kube-controller-manager", *common, *keys, f"--flex-volume-plugin-dir={HOME}/flex")
        self.start("scheduler", "kube-scheduler", *common)
        self._start_kubelet()
        self.start("dns", sys.executable, "-m", "tests.support.kubernetes.dns", ADDRESS, HOME)
        self._add_volumes()
        self._await("the node", "kubectl", "wait", "--for=condition=Ready", "node/node", "--timeout=5s")
        self._await("DNS", "getent", "hosts", "kubernetes.default.svc.cluster.local")

    def _await(self, what, *words):
        await_(what, lambda: self.run(*words, check=False).returncode == 0, 180, tail=self.tail, every_s=1)

    def tail(self):
        """The end of each server's log."""
        return "\n".join(f"--- {log.name}\n{log.read_text()[-1200:]}" for log in self.folder.glob("var/log/*.log"))

    def _write_credentials(self):
        (self.folder / HOME[1:]).mkdir()

        def certificate(name, subject, *options):
            files = ("-keyout", f"{HOME}/{name}.key", "-out", f"{HOME}/{name}.crt")
            self.run(
                "/usr/bin/openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", subject, *files, *options
            )

        certificate("ca", "/CN=authority")
        signed = ("-CA", f"{HOME}/ca.crt", "-CAkey", f"{HOME}/ca.key", "-addext", "basicConstraints=CA:FALSE")
        names = f"subjectAltName=IP:{ADDRESS},IP:10.96.0.1,DNS:kubernetes.default.svc"
        for name, subject in _SUBJECTS.items():
            certificate(name, subject, *signed, "-addext", names)
            cluster = {"server": f"https://{ADDRESS}:6443", "certificate-authority": f"{HOME}/ca.crt"}
            user = {"client-certificate": f"{HOME}/{name}.crt", "client-key": f"{HOME}/{name}.key"}
            config = {"apiVersion": "v1", "kind": "Config", "current-context": "node"}
            config["clusters"], config["users"] = [{"name": "node", "cluster": cluster}], [{"name": name, "user": user}]
            config["contexts"] = [{"name": "node", "context": {"cluster": "node", "user": name}}]
            self.write(f"{name}.conf", config)

    def _start_api(self):
        self.start("etcd", "etcd", f"--data-dir={HOME}/etcd")
        flags = _flags(
            etcd_servers="http://127.0.0.1:2379",
            bind_address=ADDRESS,
            advertise_address=ADDRESS,
            service_cluster_ip_range=_SERVICES,
            tls_cert_file=f"{HOME}/server.crt",
            tls_private_key_file=f"{HOME}/server.key",
            client_ca_file=f"{HOME}/ca.crt",
            authorization_mode="Node,RBAC",
            enable_admission_plugins="NodeRestriction,OwnerReferencesPermissionEnforcement",
            service_account_key_file=f"{HOME}/server.key",
            service_account_signing_key_file=f"{HOME}/server.key",
            service_account_issuer="https://kubernetes.default.svc",
            kubelet_client_certificate=f"{HOME}/admin.crt",
            kubelet_client_key=f"{HOME}/admin.key",
            kubelet_preferred_address_types="InternalIP",
            # With it, watches need a newer etcd than conda-forge has.
            feature_gates="WatchList=false",
        )
        self.start("api-server", "kube-apiserver", *flags)

    def _start_runtime(self, layout):
        addresses = {
            "type": "host-local",
            "ranges": [[{"subnet": _PODS, "gateway": ADDRESS}]],
            "routes": [{"dst": _SERVICES}],
        }
        bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
        self.write("cni/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
        self.start("containerd", "containerd", f"--config={self.write('containerd.toml', _CONTAINERD)}")
        self._await("containerd", "ctr", "version")
        load = f'tar --create --directory "$0" . | ctr --namespace k8s.io images import --base-name {REPOSITORY} -'
        self.run("bash", "-o", "pipefail", "-c", load, layout)

    def _start_kubelet(self):
        # Raising either would need a capability that a container may lack.
        score, files = int(Path("/proc/self/oom_score_adj").read_text()), resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        signals = (
            "memory.available",
            "nodefs.available",
            "nodefs.inodesFree",
            "imagefs.available",
            "imagefs.inodesFree",
        )
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": ADDRESS,
            "authentication": {"x509": {"clientCAFile": f"{HOME}/ca.crt"}},
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "cgroupDriver": "cgroupfs",
            "protectKernelDefaults": True,
            "oomScoreAdj": score,
            "maxOpenFiles": files,
            "enforceNodeAllocatable": [],
            "evictionHard": dict.fromkeys(signals, "0%"),
            "imageGCHighThresholdPercent": 100,
            "failSwapOn": False,
            "volumePluginDir": f"{HOME}/flex",
            "clusterDNS": [ADDRESS],
            "clusterDomain": "cluster.local",
        }
        flags = _flags(config=self.write("kubelet.json", kubelet), kubeconfig=f"{HOME}/node.conf")
        self.start("kubelet", "kubelet", *flags, f"--node-ip={ADDRESS}")
        proxy = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": f"{HOME}/admin.conf"},
            "mode": "iptables",
            "clusterCIDR": _PODS,
            "oomScoreAdj": score,
            "iptables": {"localhostNodePorts": False},
            "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        }
        self.start("proxy", "kube-proxy", f"--config={self.write('proxy.json', proxy)}")

    def _add_volumes(self):
        default = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": default}
        self.apply(kind | {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"})
        here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}]}
        spec = {"storageClassName": "local", "capacity": {"storage": "50Gi"}, "accessModes": ["ReadWriteOnce"]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [here]}}
        for number in range(_VOLUMES):
            (self.folder / f"var/lib/volumes/{number}/lost+found").mkdir(parents=True)
            volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"volume-{number}"}}
            self.apply(volume | {"spec": spec | {"local": {"path": f"/var/lib/volumes/{number}"}}})
