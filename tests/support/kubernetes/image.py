"""Runs a command as a container of the image would: with its user, variables, entry point and writable folders.

bubblewrap gives it a root folder, host name and process ids of its own, but the machine's network. The programs are not
built from the Dockerfile: they are this machine's system and this test's Python environment, read-only. It needs root.
"""

import json
import os
import shutil
import sys
from pathlib import Path

from numba.core.caching import _CacheLocator

from infra import jars
from ops.machine.environment import script_jars
from tests import ROOT
from tests.support import conda
from tests.support.kubernetes.files import instructions, variables_in

_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache", "/etc/ssl")


class Image:
    def __init__(self, machine):
        last = dict(instructions())
        self._tools = conda.installed("bubblewrap=0.11.1", "tini=0.19.0")
        self._machine, self._connector = machine, script_jars()[0].parent
        self.entrypoint, self.home = json.loads(last["ENTRYPOINT"]), last["WORKDIR"]
        self.user, self.group = map(int, last["USER"].split(":"))
        (owned,) = (text.partition("install --directory")[2] for _, text in instructions() if "useradd" in text)
        self._owned = [self.home, *(word for word in owned.split() if word.startswith("/"))]
        self.variables = variables_in(last["ENV"]) | {
            "PATH": f"{sys.prefix}/bin:{self._tools}:/usr/bin:/bin",
            "HOME": self.home,
            "LANG": "C.UTF-8",
            "JAVA_HOME": str(machine.java_home),
            # Halves the CPU time of a short-lived JVM.
            "JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        # The working tree's loops were compiled for this CPU.
        del self.variables["NUMBA_CPU_NAME"]

    def command(self, layer, words, *, host, address, hosts, mounts, folder=None):
        """The command that runs `words` in a new container, whose writable files are in `layer`.

        `hosts` is its /etc/hosts, and `mounts` has a folder, its path in the container and whether it is read-only.
        """
        self._fill(layer, address)
        command = [self._tools / "bwrap", "--unshare-pid", "--unshare-uts", "--hostname", host, "--as-pid-1"]
        command += ["--die-with-parent", "--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID"]
        command += ["--proc", "/proc", "--dev", "/dev", "--perms", "1777", "--tmpfs", "/dev/shm"]
        binds = [(layer / path[1:], path, False) for path in ("/tmp", *self._owned)]
        binds += [(file, f"/etc/{file.name}", True) for file in (*(layer / "etc").iterdir(), hosts)]
        programs = [*_SYSTEM, *Path("/etc").glob("java*"), self._tools.parent, self._machine.java_home]
        programs += [sys.base_prefix, ROOT, sys.prefix, *(path for path in sys.path if path.endswith("site-packages"))]
        binds += [(path, path, True) for path in programs if os.path.exists(path)]
        if archive := self._machine.class_archive:
            binds.append((archive, self._cached(archive), True))
        for source, target, is_read_only in [*binds, *mounts]:
            # bubblewrap would create the parents with mode 0700.
            command += ["--dir", Path(target).parent, "--ro-bind" if is_read_only else "--bind", source, target]
        command += ["--chdir", folder or self.home, "setpriv", f"--reuid={self.user}", f"--regid={self.group}"]
        return [*command, "--clear-groups", "--inh-caps=-all", "--no-new-privs", "--pdeathsig=KILL", *words]

    def _cached(self, path):
        return Path(self.variables["XDG_CACHE_HOME"], path.relative_to(jars.default_cache().parent))

    def _fill(self, layer, address):
        """Create the image's writable folders, with the caches that its build leaves in them."""
        for path in ("/etc", "/tmp", *self._owned):
            (layer / path[1:]).mkdir(parents=True)
        (layer / "tmp").chmod(0o1777)
        (layer / "etc/passwd").write_text(f"rollforward:x:{self.user}:{self.group}::{self.home}:/bin/sh\n")
        (layer / "etc/group").write_text(f"rollforward:x:{self.group}:\n")
        # Names come from /etc/hosts only. gRPC ignores nsswitch.conf, so its queries stay on the pod's own address.
        (layer / "etc/nsswitch.conf").write_text("hosts: files\n")
        (layer / "etc/resolv.conf").write_text(f"nameserver {address}\n")
        shutil.copytree(self._connector, layer / self._cached(self._connector).relative_to("/"))
        for compiled in (file for top in ("pipelines", "statestore") for file in (ROOT / top).rglob("*.nb[ic]")):
            name = _CacheLocator.get_suitable_cache_subpath(str(compiled.parent))
            target = layer / self.variables["NUMBA_CACHE_DIR"][1:] / name
            target.mkdir(parents=True, exist_ok=True)
            shutil.copy(compiled, target)
        for top in (layer / path[1:] for path in self._owned):
            for path in (top, *top.rglob("*")):
                os.chown(path, self.user, self.group)
