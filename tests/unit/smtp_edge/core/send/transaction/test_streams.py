"""The stream between relays: the real client speaks to the real peers' listener."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip.pki.identity import Authority, Identity
from router.decision import Credit, Hop, OutcomeKind
from router.reading import Step
from smtp_edge.base.smtp.peer_stream import build_frame
from smtp_edge.core.receive.session import protocol, stream_receiver
from smtp_edge.core.send import delivery_client
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.transaction import stream_sender
from smtp_edge.envelope import Notify, Recipient, Transfer
from smtp_edge.reply import Reply
from tests.support.parts.clients import build_client
from tests.support.parts.listening import OpenListener, RawClient, build_identity, open_peer_listener
from tests.unit.smtp_edge.core.send.jobs import BODY, PREFIX, job
from tests.unit.smtp_edge.core.send.silences import Listener, shorten_patience
from tests.waiting import until

QUEUED = Reply(250, "Ok: queued as Q1; backlog default=3 room=2,0,0", "2.0.0")


class Link:
    """A client and the listener of its peer."""

    def __init__(self, us: Identity, them: Identity, door: OpenListener) -> None:
        self.us, self.door, self.acceptor = us, door, door.acceptor
        self.client = build_client(identity=us, connect_timeout_s=5, attempt_timeout_s=5)
        self.target = DeliveryTarget(Hop.parse(f"peer:{them.node_id}"), door.host, door.port, tls="mesh")
        self.transfer = Transfer(f"{us.node_id}/Q1/0", (us.node_id,), 3)
        self.held = []

    def send(self, what: DeliveryJob | None = None) -> asyncio.Future[AttemptResult]:
        """Begin an attempt as the dispatcher does."""
        what, ended = replace(what or job(), transfer=self.transfer), asyncio.get_running_loop().create_future()
        self.client.send(self.target, what, ended.set_result)
        return ended

    async def open_stream(self) -> None:
        for _ in range(200):
            if is_streamed(await self.send()):
                self.acceptor.messages.clear()
                self.client._pool.drop(self.target.hop)
                await until(lambda: self.door.listener.session_count == 1)
                return
        raise AssertionError("no message was streamed")

    async def hold(self, count: int) -> list[asyncio.Future[AttemptResult]]:
        """Send messages that get their replies when the test calls what is in `held`."""
        self.acceptor.receive = lambda _message, on_reply: self.held.append(on_reply)
        attempts = [self.send() for _ in range(count)]
        await until(lambda: len(self.held) == count)
        del self.acceptor.receive
        return attempts

    async def dial_stream(self) -> RawClient:
        raw = await (await self.door.dial(self.us.client_context())).hello()
        assert await raw.say("XSMTPMESH STREAM") == "354 send frames"
        return raw

    def frame(self, data: bytes = BODY) -> bytes:
        return build_frame(job().envelope, self.transfer, data)


def is_streamed(result: AttemptResult) -> bool:
    return result.reply is not None and result.reply.text.startswith("#")


@pytest.fixture
async def link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Link]:
    for module in (delivery_client, stream_sender):
        monkeypatch.setattr(module, "JUST_ANSWERED_S", 60)
    authority = Authority.create("test", at=datetime.now(UTC))
    us, them = build_identity(authority, "us"), build_identity(authority, "them")
    async with open_peer_listener(tmp_path, them) as door:
        made = Link(us, them, door)
        yield made
        await made.client.close()


async def test_a_message_arrives_as_in_a_transaction(link: Link) -> None:
    link.acceptor.answer = lambda _message: QUEUED
    what = job(Recipient("ann@example.org", "rfc822;a@b", Notify.SUCCESS), body=BODY + b"..dot\r\n", envid="E1")
    usual = await link.send(what)
    (expected,) = link.acceptor.messages
    await link.open_stream()
    result = await link.send(what)
    assert is_streamed(result)
    assert link.acceptor.messages == [expected]
    assert expected.data.inline == PREFIX + BODY + b"..dot\r\n"
    assert (result.kind, result.remote, result.takes_reports) == (usual.kind, usual.remote, True)
    assert result.credit == Credit(3, 2)


async def test_a_slow_message_holds_up_none_behind_it(link: Link) -> None:
    await link.open_stream()
    attempts = await link.hold(9)
    assert link.door.listener.session_count == 1
    for number in reversed(range(9)):
        link.held[number](Reply(250, f"Ok: queued as Q{number}", "2.0.0"))
        assert (await attempts[number]).reply.text.endswith(f"Q{number}")
        assert not any(attempt.done() for attempt in attempts[:number])
    assert link.door.listener.memory.kept_bytes == 0


@pytest.mark.parametrize(
    "what",
    [
        job(Recipient('"a b"@example.org')),
        job(requiretls=True),
        job(body=BODY + b"x" * 110_000 + b"\r\n"),
        replace(job(), is_own=itertools.chain([False], itertools.repeat(True)).__next__),
    ],
    ids=["declined", "requiretls", "large", "in question"],
)
async def test_unusual_mail_goes_in_a_transaction(link: Link, what: DeliveryJob) -> None:
    await link.open_stream()
    result = await link.send(what)
    assert (result.kind, is_streamed(result)) == (OutcomeKind.ACCEPTED, False)
    assert [message.envelope for message in link.acceptor.messages] == [what.envelope]
    assert is_streamed(await link.send())


@pytest.mark.parametrize("streamed", [False, True])
async def test_mail_that_is_lost_to_another_relay_before_the_write_is_not_sent(link: Link, streamed: bool) -> None:
    await (link.open_stream() if streamed else link.send())
    link.acceptor.messages.clear()
    own = [True]
    attempt = link.send(replace(job(), is_own=lambda: own[0]))
    own[0] = False
    assert (await attempt).reason.endswith("another relay may have taken over the message")
    await until(lambda: not link.door.listener.session_count)
    assert link.acceptor.messages == []


@pytest.mark.parametrize("lost", range(3))
async def test_a_frame_that_is_lost_to_another_relay_is_not_sent_along_with_others(link: Link, lost: int) -> None:
    await link.open_stream()
    own = [True] * 3
    attempts = [link.send(replace(job(), is_own=lambda number=number: own[number])) for number in range(3)]
    own[lost] = False
    assert OutcomeKind.ACCEPTED not in [(await attempt).kind for attempt in attempts]
    await until(lambda: not link.door.listener.session_count)
    assert link.acceptor.messages == []


async def test_a_refusal_is_that_of_a_transaction(link: Link) -> None:
    await link.open_stream()
    partly = await link.send(job(Recipient("ann@example.org"), Recipient("bob@nowhere.test")))
    assert [reply.code for reply in partly.replies] == [250, 550]
    assert len(link.acceptor.messages) == 1
    link.acceptor.answer = lambda _message: Reply(452, "full", "4.3.1")
    assert str((await link.send()).reply) == "452 4.3.1 full"


async def test_a_silent_peer_gets_no_frame_until_it_has_accepted_a_message(link: Link) -> None:
    await link.open_stream()
    (sender,) = link.client._streams.senders
    sender.accepted_at -= 60
    while not is_streamed(await link.send()):
        assert len(link.acceptor.messages) <= 2
    assert len(link.acceptor.messages) > 1


async def test_a_peer_that_offers_no_stream_is_not_asked_for_one(link: Link, monkeypatch) -> None:
    monkeypatch.setattr(protocol, "build_offer", lambda _size: "")
    results = [await link.send() for _ in range(10)]
    assert {(result.kind, is_streamed(result)) for result in results} == {(OutcomeKind.ACCEPTED, False)}
    assert link.door.listener.session_count == 1


@pytest.mark.parametrize("end", ["lost", "down", "stopped", "timeout"])
async def test_frames_without_a_reply_are_in_doubt(link: Link, end: str) -> None:
    await link.open_stream()
    attempts = await link.hold(3)
    assert link.client.awaits_verdicts
    (sender,), (session,) = link.client._streams.senders, link.door.listener._sessions
    if end == "lost":
        session.abort()
    elif end == "down":
        link.client.forget(link.target.hop)
    elif end == "stopped":
        link.client.give_up_verdicts("the node stopped")
    else:
        sender._timeout_s = 0
    assert [(await attempt).kind for attempt in attempts] == [OutcomeKind.IN_DOUBT] * 3
    assert not link.client.awaits_verdicts
    for on_reply in link.held:
        on_reply(QUEUED)
    await until(lambda: not link.door.listener.session_count)


async def test_a_relay_that_stops_answers_what_it_took_and_leaves_nothing_in_doubt(link: Link) -> None:
    await link.open_stream()
    (taken,) = await link.hold(1)
    (session,) = link.door.listener._sessions
    session.close_soon()
    await asyncio.sleep(0)
    late = link.send()
    await until(lambda: len(session.read_buffer) > 0)
    link.held[0](QUEUED)
    assert is_streamed(await taken)
    assert ((await late).kind, is_streamed(await late)) == (OutcomeKind.ACCEPTED, False)
    assert len(link.acceptor.messages) == 1


async def test_an_old_stream_is_closed_after_its_last_reply(link: Link, monkeypatch) -> None:
    await link.open_stream()
    (attempt,), (sender,) = await link.hold(1), link.client._streams.senders
    monkeypatch.setattr(stream_sender, "LIFETIME_S", 0)
    await until(lambda: sender.retired)
    link.held[0](QUEUED)
    assert is_streamed(await attempt)
    await until(lambda: not link.door.listener.session_count)


@pytest.mark.parametrize(
    "data", [BODY + b".\r\nMAIL FROM:<a@b>\r\n", b".\r\n" + BODY, BODY + b"a\n.\r\n", BODY + b"no end", b""]
)
async def test_mail_data_that_a_next_hop_could_read_as_two_messages_is_declined(link: Link, data: bytes) -> None:
    raw = await link.dial_stream()
    raw.write(link.frame(data) + link.frame())
    assert await raw.replies(2) == ["450 4.5.0 #0 send it in a transaction", "250 2.0.0 #1 Ok: queued as Q1"]
    assert link.acceptor.bodies() == [BODY]


async def test_frames_beyond_the_limit_are_declined(link: Link, monkeypatch) -> None:
    monkeypatch.setattr(stream_receiver, "OPEN_COUNT_MAX", 2)
    raw = await link.dial_stream()
    raw.write(link.frame() * 3)
    assert [reply[:12] for reply in await raw.replies(3)] == ["450 4.5.0 #2", "250 2.0.0 #0", "250 2.0.0 #1"]


@pytest.mark.slow
async def test_no_command_follows_a_stream(link: Link) -> None:
    raw = await link.dial_stream()
    raw.write(b"MAIL FROM:<a@b>\r\n")
    assert await raw.replies(2) == ["421 4.5.0 that is no frame, closing", ""]


async def test_an_error_of_this_program_is_a_temporary_refusal(link: Link) -> None:
    link.acceptor.answer = lambda _message: 1 // 0
    raw = await link.dial_stream()
    raw.write(link.frame())
    assert await raw.reply() == "451 4.3.0 #0 local error in processing"


@pytest.mark.parametrize("streamed", [False, True])
async def test_a_silent_transfer_is_reported_and_stays(
    link: Link, monkeypatch: pytest.MonkeyPatch, streamed: bool
) -> None:
    shorten_patience(monkeypatch)
    await (link.open_stream() if streamed else link.send())
    link.acceptor.receive = lambda _message, on_reply: link.held.append(on_reply)
    listener = Listener()
    attempt = link.send(replace(job(), on_silence=listener))
    await listener.wait(2)
    link.held[0](QUEUED)
    result = await attempt
    assert (result.kind, is_streamed(result)) == (OutcomeKind.ACCEPTED, streamed)
    assert listener.steps == {(Step.TRANSFER, False)}
