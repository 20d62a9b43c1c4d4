"""Bounces and the mail of sinks take the steps of other mail: rewriting, aliases, and the outgoing table last."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.core.dispatch import dsn
from smtp_edge.core.dispatch.dsn import build_dsn
from smtp_edge.core.dispatch.originator import build_data
from smtp_edge.core.queue.derive import is_report
from smtp_edge.core.queue.entry import DeliveryState, RecipientAction, RecipientResult, Submitter
from smtp_edge.envelope import Envelope, Recipient
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.rewrite import ADDRESS_CLASSES, Rewrite
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Delivery, Expansion, LookupFailed, Mail, Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.sinks.engine.session_hooks import SessionHooks
from tests.unit.smtp_edge.control.queue_orders import order
from tests.unit.smtp_edge.core.dispatch.expand.aliased_mail import (
    GONE,
    NO,
    NOREPLY,
    OPS,
    ROOT,
    alias,
    bench_of,
)
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, idle, message
from tests.unit.smtp_edge.core.queue.builders import build_new, read_data
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import write
from tests.waiting import until

NOTICE = Mail(ROOT, (Recipient(ROOT),), b"From: root@relay.test\r\n\r\ntext\r\n")


def rewrite(addresses: tuple[str, ...] = ADDRESS_CLASSES[:2], *, outgoing: bool = False) -> Rewrite:
    return Rewrite(tables=[f"inline:{{@relay.test={NOREPLY}}}"], addresses=addresses, outgoing=outgoing)


def sent(bench: Bench) -> list[tuple[str, str]]:
    return [(job.envelope.sender, job.envelope.recipients[0].address) for _, job in bench.client.attempts]


def last_header(bench: Bench) -> bytes:
    return bench.client.attempts[-1][1].data.header


class Earlier(Sink):
    """A sink that knows nothing of own mail, and records what it is asked."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str]] = []

    async def data(self, message: Message) -> None:
        self.asked.append(("data", message.envelope.sender))

    async def expand(self, message: Message) -> Expansion | None:
        self.asked.append(("expand", message.envelope.sender))
        return None

    async def originate(self, message: Message) -> None:
        self.asked.append(("originate", message.headers.get("from")))


class Broken(Sink):
    takes_own_mail = True

    async def data(self, message: Message) -> None:
        raise OSError


async def test_a_bounce_is_rewritten_then_signed_once_and_goes_to_the_alias(tmp_path: Path) -> None:
    async with bench_of(tmp_path, earlier := Earlier(), alias(), rewrite()) as bench:
        await bench.acceptor.accept(message(GONE, sender=ROOT))
        await idle(bench)
    assert sent(bench) == [(ROOT, GONE), ("", OPS)]
    assert last_header(bench).startswith(b"From: Mail delivery <noreply@example.org>\r\n")
    assert earlier.asked == [("expand", ROOT), ("originate", "Mail delivery <noreply@example.org>")]


@pytest.mark.parametrize("stranger", [False, True])
async def test_own_mail_is_signed_but_no_forward_of_a_stranger(tmp_path: Path, stranger: bool) -> None:
    class Forwarder(Sink):
        async def expand(self, message: Message) -> Expansion | None:
            if message.envelope.recipients[0].address != ROOT:
                return None
            notice = Mail("notice@relay.test", (Recipient(OPS),), NOTICE.content)
            passed_on = replace(notice, sender="passed-on@relay.test", stranger=message.stranger)
            return Expansion((Recipient(OPS),), "forward@relay.test", also=(notice, passed_on))

    signer = DKIM("relay.test", "mesh", str(write(tmp_path, Ed25519PrivateKey.generate())), mail="own")
    async with bench_of(tmp_path, Forwarder(), signer) as bench:
        await bench.acceptor.accept(replace(message(ROOT, body=NOTICE.content), stranger=stranger))
        await idle(bench)
    signed = {job.envelope.sender: b"DKIM-Signature" in job.data.header for _, job in bench.client.attempts}
    assert signed == {
        "notice@relay.test": True,
        "forward@relay.test": not stranger,
        "passed-on@relay.test": not stranger,
    }


class Passer(Sink):
    """Sends mail for ROOT on as a new message to GONE, which it forwards under another envelope sender."""

    async def expand(self, message: Message) -> Expansion | None:
        address = message.envelope.recipients[0].address
        if address == ROOT:
            content = b"".join([chunk async for chunk in message.content()])
            return Expansion(also=(Mail("new@relay.test", (Recipient(GONE),), content, stranger=message.stranger),))
        return Expansion((Recipient(OPS),), "forward@relay.test") if address == GONE else None


@pytest.mark.parametrize("mail", ["own", "originated"])
@pytest.mark.parametrize("stranger", [False, True])
async def test_a_second_forward_does_not_make_a_strangers_mail_own(tmp_path: Path, stranger: bool, mail: str) -> None:
    signer = DKIM("relay.test", "mesh", str(write(tmp_path, Ed25519PrivateKey.generate())), mail=mail)
    async with bench_of(tmp_path, Passer(), signer) as bench:
        await bench.acceptor.accept(replace(message(ROOT, body=NOTICE.content), stranger=stranger))
        await idle(bench)
    assert sent(bench) == [("forward@relay.test", OPS)]
    assert last_header(bench).count(b"DKIM-Signature") == (0 if stranger else 1)


async def test_the_bounce_of_an_operator_takes_the_same_steps(tmp_path: Path) -> None:
    async with bench_of(tmp_path, rewrite(), hop="") as bench:
        await bench.acceptor.accept(message(GONE, sender=OPS))
        await order(bench, OrderAction.BOUNCE)
        (bounce,) = await bench.store.list()
        data = await read_data(bench.store, bounce.entry.queue_id)
    assert bounce.delivery.class_id == "default"
    assert b"From: Mail delivery <noreply@example.org>" in data.header


async def test_the_mail_of_a_sink_is_rewritten_before_its_aliases_are_expanded(tmp_path: Path) -> None:
    async with bench_of(tmp_path, alias(), rewrite()) as bench:
        await bench.acceptor.originate(NOTICE, "sink notice")
        await idle(bench)
    assert sent(bench) == [(NOREPLY, OPS)]
    assert last_header(bench) == b"From: noreply@example.org\r\n\r\n"


@pytest.mark.parametrize(("rule", "sender"), [("listener=inbound", ROOT), ("listener=sendmail", NOREPLY)])
async def test_own_mail_counts_as_mail_from_sendmail(tmp_path: Path, rule: str, sender: str) -> None:
    async with bench_of(
        tmp_path, ConfiguredSink("rewrite", rewrite(), parse_rule(rule, events=["data"])), alias()
    ) as bench:
        await bench.acceptor.originate(NOTICE, "sink notice")
        await idle(bench)
    assert sent(bench) == [(sender, OPS)]


async def test_a_failing_sink_stops_the_mail_of_a_sink_but_no_bounce(tmp_path: Path) -> None:
    async with bench_of(tmp_path, Broken()) as bench:
        with pytest.raises(StoreError):
            await bench.acceptor.originate(NOTICE, "sink notice")
        await bench.acceptor.accept(message(GONE, sender=OPS))
        await idle(bench)
    assert sent(bench) == [(OPS, GONE), ("", OPS)]


@pytest.mark.parametrize("returned_bytes", [10, 500_000], ids=["in the database", "in a file"])
async def test_a_bounce_waits_for_its_table_and_then_takes_all_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, returned_bytes: int
) -> None:
    monkeypatch.setattr(dsn, "may_quote", lambda *_: True)  # the bench names a host for all mail, which restricts it

    class Table(Broken):
        is_out = True

        async def data(self, message: Message) -> None:
            if self.is_out:
                raise LookupFailed

    given = message(GONE, sender=ROOT, body=b"Subject: a\r\n\r\n" + b"12345678\r\n" * (returned_bytes // 10))
    async with bench_of(tmp_path, table := Table(), rewrite(), alias(), earlier := Earlier()) as bench:
        await bench.acceptor.accept(replace(given, envelope=replace(given.envelope, ret="FULL")))
        await until(lambda: bench.counters.deferred > 0 or len(sent(bench)) > 1)
        assert sent(bench) == [(ROOT, GONE)]
        assert [bool(left.entry.data.size_bytes > returned_bytes) for left in await bench.store.list()] == [True]
        table.is_out = False
        await order(bench, OrderAction.RETRY)
        await idle(bench)
    assert sent(bench) == [(ROOT, GONE), ("", OPS)]
    assert last_header(bench).startswith(b"From: Mail delivery <noreply@example.org>\r\n")
    assert bench.client.attempts[-1][1].data.size_bytes > returned_bytes
    assert earlier.asked == [("expand", ROOT), ("originate", "Mail delivery <noreply@example.org>")]


async def test_a_loop_in_a_table_keeps_only_its_recipient_waiting_and_is_shown(tmp_path: Path) -> None:
    loop = Aliases(tables=[f"inline:{{{ROOT}={GONE}, {GONE}={ROOT}}}"])
    async with bench_of(tmp_path, loop) as bench:
        await bench.acceptor.accept(message(ROOT, OPS, sender=NOREPLY))
        await until(lambda: bench.counters.deferred > 0 and bool(sent(bench)) and not bench.dispatcher._active)
        (left,) = await bench.store.list()
        (problem,) = bench.problems.current()
    assert (sent(bench), left.delivery.recipients) == ([(NOREPLY, OPS)], (Recipient(ROOT),))
    assert "a loop or another mistake in a table" in left.delivery.wait.summary
    assert f"{ROOT} leads into a loop" in problem.text


class Answering(Sink):
    """A sink that answers all mail. It gives up after 50 answers, so that a test ends in any case."""

    takes_own_mail, count, bench = True, 0, None

    async def submit(self) -> None:
        if self.count < 50:
            self.count += 1
            with suppress(StoreError):
                await self.bench.acceptor.originate(NOTICE, "sink answering")


@pytest.mark.parametrize("recipient", [ROOT, GONE], ids=["its own mail", "the bounce of its mail"])
async def test_a_sink_that_answers_own_mail_in_an_expansion_is_stopped_and_shown(
    tmp_path: Path, recipient: str
) -> None:
    class Expanding(Answering):
        async def expand(self, message: Message) -> Expansion | None:
            if message.envelope.recipients[0].address != ROOT or self.count == 50:
                return None
            self.count += 1
            return Expansion(also=(replace(NOTICE, recipients=(Recipient(recipient),)),))

    async with bench_of(tmp_path, sink := Expanding()) as bench:
        await bench.acceptor.accept(message(ROOT))
        await until(lambda: bench.counters.deferred > 0 or sink.count == 50)
        assert sink.count == 6
        assert any("sink Expanding keeps answering" in problem.text for problem in bench.problems.current())


@pytest.mark.parametrize("event", ["data", "expand", "deliver"])
async def test_a_sink_that_submits_answers_to_own_mail_is_stopped(tmp_path: Path, event: str) -> None:
    async def answer(self: Answering, seen: Message | Delivery) -> Reply | None:
        await self.submit()
        return Reply(250, "ok") if event == "deliver" else None

    sink = type("Submitting", (Answering,), {event: answer})()
    async with bench_of(tmp_path, sink) as sink.bench:
        if event == "deliver":
            sink.bench.targets["host:a"] = replace(sink.bench.target_of("host:a"), sink="Submitting")
        await sink.submit()
        await idle(sink.bench)
        assert sink.count == 6
        await sink.submit()  # mail that answers nothing begins a new count
        await idle(sink.bench)
        assert sink.count == 12


async def test_a_double_bounce_whose_alias_fails_is_held_and_causes_no_other(tmp_path: Path) -> None:
    async with bench_of(tmp_path, alias(GONE), double_bounces_to=ROOT, author="Relay <a@example.org>") as bench:
        await bench.acceptor.accept(message(GONE, sender=ROOT))
        await until(lambda: len(sent(bench)) >= 3 and not bench.dispatcher._active)
        (left,) = await bench.store.list()
    assert left.delivery.state is DeliveryState.HELD
    assert sent(bench) == [(ROOT, GONE), ("", GONE), ("", GONE)]
    assert last_header(bench).startswith(b"From: Relay <a@example.org>\r\n")


async def test_a_peer_recognises_a_report_and_a_double_bounce(tmp_path: Path) -> None:
    async with bench_of(tmp_path, double_bounces_to=OPS, author="a@example.org") as bench:
        reporter, entry = bench.reporting.reporter, build_new("default").entry
    failed = [RecipientResult(Recipient(GONE), RecipientAction.FAILED, NO)]
    for _ in ("bounce", "double bounce"):
        built = build_dsn(reporter, entry, failed, (), at=entry.received_at).entry
        entry = replace(built, client="192.0.2.1 peer", trace=("b" * 32,), kind=Submitter.decode(built.submitter).kind)
        assert is_report(entry)
    assert build_dsn(reporter, entry, failed, (), at=entry.received_at) is None


async def test_an_outgoing_table_applies_after_aliases_and_bounces_go_to_the_former_sender(tmp_path: Path) -> None:
    async with bench_of(tmp_path, rewrite(ADDRESS_CLASSES, outgoing=True), alias()) as bench:
        for recipient in (ROOT, GONE):
            await bench.acceptor.accept(message(recipient, sender=ROOT))
            await idle(bench)
    assert sent(bench) == [(NOREPLY, OPS), (NOREPLY, GONE), ("", OPS)]


@pytest.mark.parametrize("outgoing", [False, True])
@pytest.mark.parametrize(("stranger", "strangers"), [(False, False), (True, False), (True, True)])
async def test_the_line_for_all_senders_spares_strangers(tmp_path: Path, stranger, strangers, outgoing) -> None:
    (tmp_path / "table").write_text(f"* {NOREPLY}\n")
    sink = Rewrite(str(tmp_path / "table"), outgoing=outgoing, reply_to=True, strangers=strangers)
    content = b"From: cy@far.test\r\n\r\ntext\r\n"
    async with bench_of(tmp_path, sink, alias()) as bench:
        hooks = SessionHooks(SinkChain([ConfiguredSink("rewrite", sink)]))
        received = replace(message(ROOT, sender="cy@far.test", body=content), stranger=stranger)
        await bench.acceptor.accept(await hooks.data(received, bench.acceptor.spool))
        await idle(bench)
    is_spared = stranger and not strangers
    assert sent(bench) == [("cy@far.test" if is_spared else NOREPLY, OPS)]
    assert last_header(bench).startswith(b"From: cy@far.test\r\n\r\n" if is_spared else f"From: {NOREPLY}".encode())


@pytest.mark.parametrize(("hop", "address"), [("host:a", NOREPLY), ("peer:" + "b" * 32, "www@relay.test")])
async def test_an_outgoing_table_rewrites_the_targets_of_aliases_at_the_exit(
    tmp_path: Path, hop: str, address: str
) -> None:
    async with bench_of(tmp_path, rewrite(ADDRESS_CLASSES, outgoing=True), alias("www@relay.test"), hop=hop) as bench:
        await bench.acceptor.accept(message(ROOT, sender="www@relay.test"))
        await idle(bench)
    assert sent(bench) == [(address, address)]


@pytest.mark.parametrize("recipients", [None, (), (Recipient("a@example.org>\r\nRSET"),)])
async def test_mail_waits_if_a_depart_sink_fails_or_answers_nonsense(
    tmp_path: Path, recipients: tuple[Recipient, ...] | None
) -> None:
    class Wrong(Sink):
        async def depart(self, envelope: Envelope) -> Envelope:
            if recipients is None:
                raise OSError
            return replace(envelope, recipients=recipients)

    async with bench_of(tmp_path, Wrong()) as bench:
        await bench.acceptor.accept(message(OPS))
        await until(lambda: bench.counters.deferred > 0)
        (left,) = await bench.store.list()
    assert (sent(bench), left.delivery.state, left.delivery.wait.sink_failures) == ([], DeliveryState.DEFERRED, 1)


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        (b"Bcc: a@b.test,\r\n c@b.test\r\nTo: d@b.test\r\n\r\nBcc: text\r\n", b"To: d@b.test\r\n\r\nBcc: text\r\n"),
        (b"To: d@b.test\r\nresent-bcc : a@b.test\r\n", b"To: d@b.test\r\n"),
        (b"\r\nBcc: text\r\n\r\n", b"\r\nBcc: text\r\n\r\n"),
    ],
)
def test_the_mail_of_sinks_and_of_send_via_loses_its_bcc_fields(given: bytes, sent: bytes) -> None:
    assert build_data(given).inline == sent
