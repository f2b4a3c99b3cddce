"""The manual installs the Spark of the lock file, and its examples name the packages for that version."""

import re

import pytest

from pipelines.scripts.deployment.spark_options import DELTA_PACKAGE
from tests import ROOT


@pytest.mark.parametrize(
    "page", ["README.md", "docs/guides/production.md", "docs/guides/traces.md", "docs/guides/upgrade.md"]
)
def test_an_install_command_names_the_locked_spark(page):
    locked = re.findall(r"^pyspark==\S+", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    assert locked == re.findall(r'pip install .*"(pyspark==.+)"', (ROOT / page).read_text())


def test_the_examples_name_the_delta_package_for_it():
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    assert {DELTA_PACKAGE} == set(re.findall(r'"spark.jars.packages", "(io\.delta:.+?)"', manual))
