"""Which folders a restart may empty."""

from pathlib import Path

import pytest

from pipelines.host import volumes

POD = r"""1 0 0:50 / / rw - overlay overlay rw
2 1 8:16 / /data rw shared:7 - ext4 /dev/sdb rw
3 2 0:51 / /data/in\040memory rw - tmpfs tmpfs rw
4 1 8:1 /var/lib/kubelet/pods/7/volumes/kubernetes.io~empty-dir/work /scratch rw - ext4 /dev/sda1 rw
5 1 8:2 / /tmp rw - ext4 /dev/sda2 rw
6 5 0:52 / /tmp/shared rw - nfs4 files:/ rw
"""


@pytest.mark.parametrize(
    ("path", "root"),
    [
        ("/app/checkpoint", Path("/")),
        ("/data", None),
        ("/data/checkpoint", None),
        ("/data/in memory/checkpoint", Path("/data/in memory")),
        ("/scratch/checkpoint", Path("/scratch")),
        ("/tmp/checkpoint", Path("/tmp")),
        ("/tmp/shared/checkpoint", None),
    ],
)
def test_the_innermost_mount_decides(tmp_path, monkeypatch, path, root):
    (tmp_path / "mounts").write_text(POD)
    monkeypatch.setattr(volumes, "_MOUNTS", tmp_path / "mounts")
    assert root == volumes.temporary_root(Path(path))
