"""An edit that an event does not allow is logged once, and one that it allows is not."""

import inspect
from collections.abc import Callable
from pathlib import Path

import pytest
import structlog

from smtp_edge.envelope import Envelope
from smtp_edge.sinks.api import Expansion, Message, Recipient, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.originated import edit_own
from tests.unit.smtp_edge.core.dispatch.fakes import BODY, Bench, Ordered, message
from tests.unit.smtp_edge.sinks.mail_data import inline
from tests.waiting import until

ANN = "ann@example.org"
EDITS: dict[str, Callable[[Message], object]] = {
    "sender": lambda mail: mail.set_sender("new@example.org"),
    "add": lambda mail: mail.add_recipient("new@example.org"),
    "remove": lambda mail: mail.remove_recipient(ANN),
    "header": lambda mail: mail.add_header("X-New", "yes"),
    "convert": lambda mail: mail.convert_to_seven_bit(),
    "nothing": lambda mail: mail.remove_recipient("nobody@example.org"),
}
IGNORED = {
    "expand": {"sender", "add", "remove", "convert"},
    "expand with None": {"sender", "add", "remove", "convert", "header"},
    "originate": {"sender", "add", "remove"},
    "data of a bounce": {"sender", "remove", "convert"},
}


class Editor(Sink):
    takes_own_mail = True

    def __init__(self, edit: str, place: str) -> None:
        self.edit = EDITS[edit]
        self.events = place.split()[:1]
        self.answer = Expansion((Recipient(ANN),)) if place == "expand" else None

    async def data(self, message: Message) -> None:
        if inspect.isawaitable(work := self.edit(message)):
            await work

    originate = data

    async def expand(self, message: Message) -> Expansion | None:
        await self.data(message)
        return self.answer


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("place", IGNORED)
async def test_an_edit_without_effect_is_logged_once(tmp_path: Path, place: str, edit: str) -> None:
    chain = SinkChain([ConfiguredSink("editor", Editor(edit, place)), ConfiguredSink("route", Ordered("host:a"))])
    with structlog.testing.capture_logs() as lines:
        if place.startswith("expand"):
            async with Bench(tmp_path, Sink()) as bench:
                bench.configuration.sinks = chain
                for _ in range(2):
                    await bench.acceptor.accept(message(ANN))
                await until(lambda: len(bench.client.attempts) == 2)
        else:
            for _ in range(2):
                await edit_own(chain, Envelope("", (Recipient(ANN),)), inline(BODY), is_report=True)
    warned = [line["event_name"] for line in lines if line["event"] == "sink.edit_ignored"]
    assert warned == (place.split()[:1] if edit in IGNORED[place] else [])
