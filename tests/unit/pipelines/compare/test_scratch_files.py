"""What a previewed script does to files through Python stays in its side's scratch space."""

import json
import subprocess
import sys

GUARDED = """
import json, runpy, sys
from pathlib import Path
from pipelines.script_runtime.hosting.scratch_files import ScratchFiles
files = ScratchFiles(Path(sys.argv[1]))
files.guard_python()
runpy.run_path(sys.argv[2])
print(json.dumps([sorted(files.deleted()), sorted(files.digests())]))
"""
SCRIPT = """
import os, pathlib, shutil
assert not os.path.exists("done")
pathlib.Path("done").write_text("yes")
assert os.path.exists("done") and open("done").read() == "yes"
with open("log", "a") as log:
    log.write(" new")
assert pathlib.Path("log").read_text() == "old new"
os.mkdir("out")
pathlib.Path("out/part").write_text("rows")
os.replace("out/part", "out/whole")
shutil.copy("out/whole", "copy")
os.remove("copy")
shutil.rmtree("archive")
shutil.move("inbox", "out/read")
assert [os.path.exists(each) for each in ("out/part", "out/whole", "copy")] == [False, True, False]
assert open("out/read").read() == "old"
"""


def test_two_sides_see_only_their_own_files_and_leave_the_real_ones(tmp_path):
    real, script = tmp_path / "real", tmp_path / "job.py"
    (real / "archive").mkdir(parents=True)
    before = dict.fromkeys((real / "archive" / "a", real / "inbox", real / "log"), "old")
    for path, text in {**before, script: SCRIPT}.items():
        path.write_text(text)
    for side in (tmp_path / "scratch" / name for name in ("before", "after")):
        side.mkdir(parents=True)
        done = subprocess.run([sys.executable, "-c", GUARDED, side, script], cwd=real, capture_output=True, text=True)
        assert 0 == done.returncode, done.stderr
        noted = [[each.removeprefix(f"{real}/") for each in paths] for paths in json.loads(done.stdout)]
        assert [["archive", "inbox"], ["done", "log", "out/read", "out/whole"]] == noted
    assert before == {path: path.read_text() for path in real.rglob("*") if path.is_file()}
