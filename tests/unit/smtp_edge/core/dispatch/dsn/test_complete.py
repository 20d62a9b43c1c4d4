"""Both ways in which a bounce is stored complete it first, so that RET=FULL returns the body."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from router.reading import Stage
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.dispatch.dsn import Reporter, build_dsn
from smtp_edge.core.queue.entry import RecipientAction, RecipientResult
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.control.queue_orders import Nowhere, order
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message, refused
from tests.unit.smtp_edge.core.queue.builders import build_new, read_data
from tests.waiting import until

BODY = "Subject: x\r\n\r\ngrüne Wiese\r\n".encode()
RETURNED = b"gr=C3=BCne Wiese"


async def store_mail(bench: Bench) -> None:
    new = build_new("default")
    entry = replace(new.entry, envelope=replace(new.entry.envelope, ret="FULL"), data=message(body=BODY).data)
    bench.dispatcher.submit((await bench.store.put(replace(new, entry=entry))).claims)


async def test_bounce_after_a_refusal_returns_the_converted_body(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bench.client.answer = refused
        await store_mail(bench)
        await until(lambda: len(bench.client.attempts) == 2)
        assert RETURNED in bench.client.attempts[1][1].data.inline


@pytest.mark.parametrize(
    ("text", "is_whole"),
    [
        ("This attachment is blocked", False),
        ("Policy code 23", False),
        ("Transaction failed: Illegal filename 'x.exe'", False),
        ("This account is paused", True),
    ],
)
def test_bounce_returns_only_the_header_if_the_content_may_be_the_cause(text: str, is_whole: bool) -> None:
    reply = Reply(554, text)
    reading = SHIPPED_READER.read(reply, Stage.DOT, ReplyContext())
    entry = build_new().entry
    entry = replace(entry, envelope=replace(entry.envelope, ret="FULL"))
    (recipient, *_) = entry.envelope.recipients
    failure = RecipientResult(recipient, RecipientAction.FAILED, reply, blames_content=reading.may_be_verdict)
    reporter = Reporter("relay.test", "node", lambda _: "Q2", timedelta(days=1))
    bounce = build_dsn(reporter, entry, [failure], (), at=entry.received_at)
    assert (bounce.complete is not None) is is_whole
    assert (b"Only the header of the message is returned" in bounce.entry.data.inline) is not is_whole


async def test_bounce_by_the_operator_returns_the_converted_body(tmp_path: Path) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        await store_mail(bench)
        await order(bench, OrderAction.BOUNCE)
        (bounce,) = await bench.store.list()
        assert RETURNED in (await read_data(bench.store, bounce.entry.queue_id)).inline
