"""Both ways in which a bounce is stored complete it first, so that RET=FULL returns the body."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from smtp_edge.control.queue_transitions import OrderAction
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


async def test_bounce_by_the_operator_returns_the_converted_body(tmp_path: Path) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        await store_mail(bench)
        await order(bench, OrderAction.BOUNCE)
        (bounce,) = await bench.store.list()
        assert RETURNED in (await read_data(bench.store, bounce.entry.queue_id)).inline
