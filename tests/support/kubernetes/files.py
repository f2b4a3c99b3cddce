"""The files that deploy Rollforward in containers, and a parser for the Dockerfile."""

import re
import shlex

import yaml

from tests import ROOT

DOCKERFILE, COMPOSE = ROOT / "infra/Dockerfile", ROOT / "infra/compose.yaml"
CHART, DAGSTER_VALUES = ROOT / "infra/helm/rollforward", ROOT / "infra/helm/dagster-values.yaml"


def instructions(dockerfile=DOCKERFILE):
    """The Dockerfile as pairs of a keyword and its text."""
    text = re.sub(r"^#.*$", "", dockerfile.read_text(), flags=re.MULTILINE).replace("\\\n", " ")
    return [tuple(line.split(maxsplit=1)) for line in text.splitlines() if line.strip()]


def variables_in(text):
    """The variables that an ENV instruction sets."""
    return dict(word.split("=", 1) for word in shlex.split(text))


def build_context():
    """The paths below the repository's root that the Dockerfile's ignore file lets in."""
    lines = DOCKERFILE.with_suffix(".dockerignore").read_text().splitlines()
    return [line[1:] for line in lines if line.startswith("!")]


def dagster_values():
    return yaml.safe_load(DAGSTER_VALUES.read_text())
