"""The first hold is reported at once, later ones hourly, and each only once."""

import email
import email.policy
from dataclasses import replace
from datetime import timedelta

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.envelope import Client, Transfer
from smtp_edge.features.hold_notices import notifier
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message


@pytest.fixture
async def bench(tmp_path):
    async with Bench(tmp_path, Ordered("host:h")) as running:
        yield running


async def hold(bench, subject, transfer=None):
    received = message(body=f"Subject: {subject}\r\n\r\nsecret\r\n".encode())
    held = ((received.envelope.recipients[0], "a virus"),)
    await bench.acceptor.accept(replace(received, held=held, client=Client("192.0.2.1"), transfer=transfer))


async def check(bench, folder, minutes, *, is_full=False):
    """Return the text of the notice that a node sends which has just started, so many minutes from now."""
    texts = []

    async def submit(mail, _author, _kind):
        if is_full:
            raise StoreError("full")
        texts.append(email.message_from_bytes(mail.content, policy=email.policy.default).get_content())

    context = replace(bench.context, clock=lambda: bench.context.clock() + timedelta(minutes=minutes))
    await notifier.HoldNotifier(context, folder, lambda: "postmaster@example.org", submit).check()
    return "".join(texts)


async def test_later_notices_wait_for_an_hour_and_have_only_new_holds(bench, tmp_path):
    assert not await check(bench, tmp_path, 0)
    await hold(bench, "=?utf-8?q?f=C3=BCr=1B=0D=0Ayou?=")
    with pytest.raises(StoreError):
        await check(bench, tmp_path, 0, is_full=True)
    first = await check(bench, tmp_path, 0)
    assert "Sender: sue@example.net\r\nTo: ann@example.org\r\nSubject: für? you\r\nReason: a virus\r\n" in first
    await hold(bench, "second")
    assert not await check(bench, tmp_path, 55)
    later = await check(bench, tmp_path, 61)
    assert "Subject: second" in later
    assert "für" not in later
    assert not await check(bench, tmp_path, 200)


async def test_a_held_notice_causes_no_notice(bench, tmp_path):
    await hold(bench, "1 new message is held", Transfer("b/Q1/0", ("b",), submitter="notice "))
    assert not await check(bench, tmp_path, 0)


async def test_a_flood_is_only_counted(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(notifier, "LISTED_MAX", 2)
    for number in range(5):
        await hold(bench, number)
    text = await check(bench, tmp_path, 0)
    assert text.startswith("5 new messages")
    assert text.count("smtpmesh queue release Q") == 2
    assert not await check(bench, tmp_path, 61)
