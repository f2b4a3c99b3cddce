"""Which files of a running job's checkpoint a comparison copies."""

import pytest

from pipelines.checkpoint.copy import copy_checkpoint
from pipelines.checkpoint.files import CheckpointFiles
from statestore.errors import InvalidInput

LOG = ["metadata", "sources/0/0", "offsets/9", "offsets/10", "commits/9", "commits/10"]
STATE = ["state/0/12/10.snapshot", "state/0/12/11.delta", "state/0/12/11.delta.crc", "state/0/12/SSTs/000042-a.sst"]
NEWER = ["offsets/11", "offsets/.12.a.tmp", "state/0/12/12.delta", "state/0/12/12_0a-b.changelog", "state/0/12/12.zip"]


class LocalFiles(CheckpointFiles):
    """Lists a folder without Hadoop, and notes what is downloaded."""

    def __init__(self, folder, names):
        self.folder, self.location, self.downloaded = folder, str(folder), set()
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).touch()

    def names(self, folder):
        return [each.name for each in (self.folder / folder).glob("*")]

    def is_folder(self, name):
        return (self.folder / name).is_dir()

    def download(self, name, target):
        self.downloaded.add(name)


@pytest.mark.parametrize(("with_state", "expected"), [(True, LOG + STATE), (False, LOG)])
def test_the_copy_ends_with_the_last_committed_batch(tmp_path, with_state, expected):
    files = LocalFiles(tmp_path, LOG + STATE + NEWER)
    copy_checkpoint(files, tmp_path / "copy", with_state=with_state)
    assert files.downloaded == set(expected)


def test_a_location_without_a_committed_batch_is_rejected(tmp_path):
    with pytest.raises(InvalidInput, match="no committed batch"):
        copy_checkpoint(LocalFiles(tmp_path, ["offsets/0"]), tmp_path / "copy", with_state=True)
