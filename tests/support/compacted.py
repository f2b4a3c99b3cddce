"""Lets a test delete the records of a compacted topic."""

from tests.support.waiting import await_


def allow_deletion(admin, topic):
    admin.configure(topic, {"cleanup.policy": "compact,delete"})
    # The controller acknowledges a change before the broker has it.
    await_("the new policy", lambda: admin.configs(topic)["cleanup.policy"] == "compact,delete")
