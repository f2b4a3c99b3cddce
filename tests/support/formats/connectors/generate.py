"""Builds and runs Samples.java, which writes samples.json."""

import subprocess
import tempfile
from importlib.resources import files
from pathlib import Path

from grpc_tools import protoc

from ops.machine.environment import cache_folder
from tests.support.java import programs

HERE = Path(__file__).parent

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        descriptors = Path(folder, "descriptors")
        paths = [f"--proto_path={HERE}", f"--proto_path={files('grpc_tools') / '_proto'}"]
        assert 0 == protoc.main(["protoc", *paths, f"--descriptor_set_out={descriptors}", "events.proto"])
        command = programs.command("Samples", *programs.SHORT, cache=cache_folder(), project=HERE)
        subprocess.run([*command, descriptors, HERE / "samples.json"], check=True)
