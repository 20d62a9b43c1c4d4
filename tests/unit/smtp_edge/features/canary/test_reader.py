"""The reader of the canaries' mailbox pauses after errors."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.features.canary import reader
from smtp_edge.features.canary.mailbox import Mailbox, MailboxError


async def test_the_pause_doubles_after_each_error_and_is_longest_after_a_refused_login(monkeypatch):
    errors = [None, None, *[MailboxError("down")] * 6, None, MailboxError("refused", is_login=True)]
    pauses = []
    timed = []

    def note_found(_token, *, is_junk, is_timed):
        timed.append(is_timed)

    async def visit(*_):
        if error := errors[len(pauses)]:
            raise error
        return [("token", False)]

    async def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == len(errors):
            raise asyncio.CancelledError

    monkeypatch.setattr(Mailbox, "visit", visit)
    monkeypatch.setattr(reader, "asyncio", SimpleNamespace(sleep=sleep))
    outbound = SimpleNamespace(files=SimpleNamespace(create_context=print, find_password=str))
    canary = CanarySettings(imap="imap://127.0.0.1", password_file=Path("password"))
    reading = reader.MailboxReader(outbound, Problems(), note_found, bool, lambda: datetime.now(UTC))
    reading.configure(SimpleNamespace(canary=canary, smart_host=()))
    reading.is_wanted = True
    with pytest.raises(asyncio.CancelledError):
        await reading.run()
    assert pauses == [15, 15, 30, 60, 120, 240, 300, 300, 15, 300]
    assert timed == [False, True, False]


async def test_a_failure_is_a_finding_only_while_no_other_node_can_read(monkeypatch):
    async def visit(*_):
        raise MailboxError("timed out")

    async def sleep(_):
        raise asyncio.CancelledError

    monkeypatch.setattr(Mailbox, "visit", visit)
    monkeypatch.setattr(reader, "asyncio", SimpleNamespace(sleep=sleep))
    outbound = SimpleNamespace(files=SimpleNamespace(create_context=print, find_password=str))
    canary = CanarySettings(imap="imap://127.0.0.1", password_file=Path("password"))
    problems = Problems()
    reading = reader.MailboxReader(outbound, problems, print, bool, lambda: datetime.now(UTC))
    reading.configure(SimpleNamespace(canary=canary, smart_host=()))
    reading.is_wanted = True
    reading.note_others(can_read=True)
    with pytest.raises(asyncio.CancelledError):
        await reading.run()
    assert not reading.can_read
    assert not problems.current()
    reading.note_others(can_read=False)
    assert [problem.cause for problem in problems.current()] == ["canary-mailbox"]


def test_a_node_does_not_offer_to_read_a_mailbox_that_is_elsewhere():
    reading = reader.MailboxReader(None, Problems(), print, bool, lambda: datetime.now(UTC))
    reading.configure(SimpleNamespace(canary=CanarySettings(imap="imap://127.0.0.1", elsewhere=True)))
    assert not reading.can_read
