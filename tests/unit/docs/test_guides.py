"""The guides' examples use commands, options and settings that exist."""

import ast
import re
import tomllib

import pytest
import yaml
from typer.main import get_command

from ops.cli.main import app
from ops.project.manifest import MANIFEST, read_manifest
from pipelines.config.settings import Settings
from tests import ROOT
from tests.support.manual import example

PAGES = [ROOT / "README.md", *sorted(set((ROOT / "docs" / "guides").glob("*.md")) - {ROOT / "docs/guides/upgrade.md"})]
# `deploy` and `compare` pass these on to Spark.
SPARK_OPTIONS = {"--packages"}


def blocks(*languages):
    fence = re.compile(rf"^```(?:{'|'.join(languages)})\b.*?\n(.*?)^```", re.MULTILINE | re.DOTALL)
    found = [(page.name, block) for page in PAGES for block in fence.findall(page.read_text())]
    assert found
    return found


def test_every_command_and_option_exists():
    root, unknown = get_command(app), []
    for page, block in blocks("sh", "console"):
        for line in re.findall(r"^(?:\$ )?rollforward (.+?)(?: -- .*| \| .*| +#.*)?$", block, re.MULTILINE):
            command, words = root, line.split()
            while hasattr(command, "commands"):
                command = command.commands[words.pop(0)]
            known = SPARK_OPTIONS.union(*(parameter.opts for parameter in command.params))
            unknown += [(page, word) for word in words if re.fullmatch(r"--?[a-z][\w-]*", word) and word not in known]
    assert [] == unknown


def test_every_python_example_parses():
    for page, block in blocks("python"):
        ast.parse(block, page)


@pytest.mark.parametrize(
    ("page", "block"), [pytest.param(*each, id=each[0]) for each in blocks("toml") if "[project." not in each[1]]
)
def test_every_configuration_is_valid(page, block, tmp_path):
    if page == "own-project.md":
        (tmp_path / MANIFEST).write_text(block)
        for entry in tomllib.loads(block).values():
            for name in (entry.get("file", "unused"), *entry.get("py_files", ()), *entry.get("files", ())):
                (tmp_path / name).parent.mkdir(exist_ok=True)
                (tmp_path / name).touch()
        assert read_manifest(tmp_path)
    else:
        settings = tomllib.loads(block)
        assert settings.keys() <= Settings.model_fields.keys()
        Settings(**settings)


def test_the_first_alert_is_one_of_the_rules():
    [shown] = yaml.safe_load(example("docs/guides/pyspark.md", "yaml", "alert:"))
    groups = yaml.safe_load((ROOT / "ops" / "observability" / "rules.yml").read_text())["groups"]
    assert any(shown.items() <= rule.items() for group in groups for rule in group["rules"])
