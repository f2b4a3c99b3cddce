"""The mailbox does not grow with the answers of callers that have died."""

from contextlib import closing

from ops.mailbox.tables import LOG, Mailbox
from pipelines.metastore.registry import Registry


def test_only_answers_that_have_long_been_unread_are_deleted(tmp_path, monkeypatch):
    with closing(Registry(f"sqlite:///{tmp_path / 'shared.db'}")) as registry:
        mailbox = Mailbox(registry.engine, "a")
        with monkeypatch.context() as past:
            past.setattr("time.time", lambda: 1e9)
            old, recent, still_open = (mailbox.submit(LOG, "p", {}) for _ in range(3))
            mailbox.finish(old, {})
        mailbox.finish(recent, {})
        mailbox.remove_old()
        assert [recent, still_open] == [each for each in (old, recent, still_open) if mailbox.request(each)]
