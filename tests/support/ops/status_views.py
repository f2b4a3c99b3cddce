"""What each view of a pipeline's status shows, as text on one line without backticks."""

import html
import re
from unittest.mock import patch

from typer.testing import CliRunner

from ops.cli.main import app
from ops.dagster.deployed import deployed
from ops.dagster.status import job_metadata
from ops.observability.verdict import verdicts
from ops.status_page.page import StatusPage


def plain(text):
    return " ".join(text.replace("`", "").split())


def page_html(settings, *, shows_errors=True):
    response = StatusPage(lambda: settings).response(shows_errors=shows_errors, dagster_url=None)
    assert 200 == response.status_code
    return response.body.decode()


def views(settings, registry, name):
    """The texts of `status NAME`, the page and the job asset."""
    with patch("ops.cli.status.settings_of_here", lambda: settings):
        status = CliRunner().invoke(app, ["status", name], catch_exceptions=False).stdout
    print(status)
    assert max(map(len, status.splitlines())) <= 100
    page = html.unescape(re.sub("<[^>]*>", "", page_html(settings).partition("</style>")[2]))
    metadata = job_metadata(deployed(registry.pipeline(name)), verdicts(settings, registry, [name])[name])
    return plain(status), plain(page), plain(metadata["error"].value)
