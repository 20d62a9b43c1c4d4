"""Who has written a message is decided once. It is stored, transferred, inherited, and shown to sinks."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.policy import RouteTable
from smtp_edge.core.dispatch.transfer import NO_RECORD, build_transfer, read_record, receive_origin
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim, EntryKind, QueueEntry
from smtp_edge.core.queue.sql.schema.rows import decode_entry, encode_entry
from smtp_edge.envelope import Client, Envelope, Origin, Recipient
from smtp_edge.sinks import testing
from smtp_edge.sinks.api import DeliveryOutcome, Expansion, Mail, Message, RouteRequest, Sink
from tests.unit.smtp_edge.core.dispatch.expand.aliased_mail import GONE, OPS, ROOT, bench_of
from tests.unit.smtp_edge.core.dispatch.fakes import BODY, NODE, idle, message
from tests.unit.smtp_edge.core.queue.builders import AT, build_new
from tests.waiting import until

SENDER = "a@sender.example"
ORIGINS = st.builds(
    Origin,
    st.sampled_from(["", SENDER, "poster@example.org"]),
    st.sampled_from(["", "sue", "two words", "b\udcfcro"]),
    st.just(()),
    *[st.booleans()] * 3,
)


def build_claim(origin: Origin, **changes: object) -> Claim:
    new = build_new()
    return Claim(new.entry.but(**{"trace": (), "written_by": origin} | changes), new.deliveries[0], 1)


def store_and_load(entry: QueueEntry, *, is_old: bool = False) -> QueueEntry:
    """With `is_old`, the document lacks the fields that 0.14.0 does not write."""
    lacking = ("parent_id", "kind", "client_address") if is_old else ()
    fields = {name: value for name, value in json.loads(encode_entry(entry)).items() if name not in lacking}
    return decode_entry(("Q1", "", 0, 0, 0, None, json.dumps(fields)), None, Path)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    ("client", "trace", "parent_id", "kind", "address"),
    [
        ("192.0.2.1 a.example", (), "", EntryKind.CLIENT, "192.0.2.1"),
        ("192.0.2.9 peer.example", (NODE,), "", EntryKind.CLIENT, "192.0.2.1"),
        ("192.0.2.9 peer.example", (NODE,), "", EntryKind.DOUBLE_BOUNCE, ""),
        ("report on Q0", (), "", EntryKind.REPORT, ""),
        ("notice of held mail", (), "", EntryKind.HOLD_NOTICE, ""),
        ("sink lists", (), "", EntryKind.SINK, ""),
        ("expansion of Q0", (), "Q0", EntryKind.REPORT, ""),
    ],
)
def test_the_queue_keeps_who_has_made_a_message(client, trace, parent_id, kind, address, is_old) -> None:
    facts = {"client": client, "trace": trace, "parent_id": parent_id, "kind": kind, "client_address": address}
    loaded = store_and_load(build_claim(Origin(SENDER), **facts).entry, is_old=is_old)
    assert {name: getattr(loaded, name) for name in facts} == facts


@given(ORIGINS, st.sampled_from([(), (NODE,)]), st.sampled_from(["", "Q0"]))
def test_the_queue_keeps_the_origin(origin: Origin, trace: tuple[str, ...], parent_id: str) -> None:
    assert store_and_load(build_claim(origin, trace=trace, parent_id=parent_id).entry).written_by == origin


@given(ORIGINS)
def test_a_transfer_keeps_the_origin(origin: Origin) -> None:
    transfer = build_transfer(build_claim(origin), NODE, Classifier(RouteTable([]), "relay.test"), AT, early=False)
    assert receive_origin(SENDER, transfer, read_record(transfer) if transfer.record else NO_RECORD) == origin


def test_a_sinks_mail_that_an_earlier_release_has_marked_stays_a_strangers() -> None:
    entry = build_claim(Origin(SENDER), client="sink lists for a stranger").entry
    assert store_and_load(entry, is_old=True).written_by == Origin(SENDER, stranger=True, stranger_wrote_from=True)


class Watcher(Sink):
    """Forwards mail for ROOT as a list would, and records the origins that it is shown, by event and sender."""

    def __init__(self) -> None:
        self.seen: dict[tuple[str, str], Origin] = {}

    async def mail(self, client: Client, envelope: Envelope) -> None:
        self.seen["mail", envelope.sender] = envelope.origin

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> None:
        self.seen["rcpt", envelope.sender] = envelope.origin

    async def data(self, message: Message) -> None:
        self.seen["data", message.envelope.sender] = message.origin

    async def expand(self, message: Message) -> Expansion | None:
        if message.envelope.recipients[0].address != ROOT:
            return None
        notice = Mail("notice@relay.test", (Recipient(OPS),), BODY)
        passed_on = replace(notice, sender="again@relay.test", origin=message.origin)
        return Expansion((Recipient(GONE),), "list@relay.test", also=(notice, passed_on))

    async def originate(self, message: Message) -> None:
        self.seen["originate", message.envelope.sender] = message.origin

    async def route(self, delivery: RouteRequest) -> None:
        self.seen["route", delivery.sender] = delivery.origin

    async def depart(self, envelope: Envelope) -> None:
        self.seen["depart", envelope.sender] = envelope.origin

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        self.seen["outcome", outcome.sender] = outcome.origin


async def test_sinks_see_the_origin_before_the_250() -> None:
    await testing.ask(watcher := Watcher(), BODY, sender=SENDER, stranger=True)
    forged = Origin(SENDER, "", (), True, True, True)
    assert watcher.seen == {("mail", SENDER): forged, ("rcpt", SENDER): forged, ("data", SENDER): forged}


async def test_all_mail_that_is_made_from_a_message_inherits_its_origin(tmp_path: Path) -> None:
    async with bench_of(tmp_path, watcher := Watcher()) as bench:
        await bench.acceptor.accept(replace(message(ROOT, sender=SENDER), stranger=True))
        await idle(bench)
        await until(lambda: ("outcome", "") in watcher.seen)
    with_author = Origin(SENDER, stranger=True, stranger_wrote_from=True)
    without_author = Origin(SENDER, stranger=True)
    for event in ("originate", "route", "depart", "outcome"):
        assert watcher.seen[event, "list@relay.test"] == watcher.seen[event, "again@relay.test"] == with_author
        assert watcher.seen[event, "notice@relay.test"] == watcher.seen[event, ""] == without_author
