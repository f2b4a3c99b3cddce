"""Changes a topic's settings for a test that depends on them at once."""

from tests.support.waiting import await_


def configure(admin, topic, settings):
    """Change the settings, and wait until the test's single broker follows them.

    The controller acknowledges a change before the broker reports it, and the broker reports it before its logs follow
    it. But the broker finishes one change before it takes the next, so a second change without effect shows when.
    """
    _change_and_await_report(admin, topic, settings)
    never_ms = int(admin.configs(topic)["flush.ms"])
    _change_and_await_report(admin, topic, {"flush.ms": str(never_ms - 1)})


def _change_and_await_report(admin, topic, settings):
    admin.configure(topic, settings)
    await_(f"the settings {settings}", lambda: settings.items() <= admin.configs(topic).items())
