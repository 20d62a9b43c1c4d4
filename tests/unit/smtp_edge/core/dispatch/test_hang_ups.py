"""A host ends the session amid the envelope: the real client, dispatcher and queue against it.

Each good recipient gets one copy, and each dead one a bounce. Nothing bounces on the word of such a session.
"""

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from router.decision import Hop, OutcomeKind
from router.settings import RouterSettings
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.control.health import stuck_mail
from smtp_edge.core.dispatch import fetch, hang_ups, waiting_delivery
from smtp_edge.core.dispatch.schedule import retries, sweeper
from smtp_edge.core.dispatch.settle import joint_bounces
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.wait import HangUpNote
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.node import node
from tests.long_form import FULL
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.unit.smtp_edge.core.send.mx_lab import DOMAIN, TWO, lab
from tests.waiting import until

SENDER = "sue@example.org"
HOP = Hop.parse("host:h")
CLOSING = "421 4.7.0 closing"
TOO_MANY_ERRORS = "421 4.7.0 Error: too many errors"
DROP = "drop"
SHORT_PAUSES = RouterSettings(refused_first_s=0.005, refused_max_s=0.005, trial_interval_s=0.005)
PIPELINING = pytest.mark.parametrize("pipelining", [True, False], ids=["pipelined", "one by one"])


@dataclass
class Session:
    """What a session has seen, with the command that is to be answered."""

    verb: str = ""
    address: str = ""
    steps: int = 0
    """Its MAIL, RCPT and DATA commands."""
    rcpts: int = 0
    errors: int = 0
    """Its refusals since it last took a message."""


@dataclass
class Host:
    """Refuses the addresses that begin with `dead`. `ends` returns the reply that ends a session, DROP, or nothing."""

    ends: Callable[[Session], str]
    pipelining: bool = True
    has_users: bool = True
    copies: Counter[str] = field(default_factory=Counter)
    bounced: Counter[str] = field(default_factory=Counter)
    envelopes: int = 0
    messages: int = 0

    def begin_anew(self, ends: Callable[[Session], str]) -> None:
        self.ends = ends
        self.copies.clear()
        self.bounced.clear()
        self.envelopes = 0
        self.messages = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            writer.write(b"220 host.test\r\n")
            await self._talk(reader, writer)
            writer.write_eof()  # an orderly end, so that the client can read every reply
            await reader.read()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        session = Session()
        accepted: list[str] = []
        is_bounce = False
        while line := (await reader.readline()).decode():
            session.verb = line[:4]
            session.address = line.partition("<")[2].partition(">")[0]
            if session.verb == "MAIL":
                accepted = []
                is_bounce = not session.address
            if not is_bounce and (last := self._count(session)):
                writer.write(b"" if last == DROP else f"{last}\r\n".encode())
                return
            self.envelopes += session.verb == "MAIL" and not is_bounce
            reply = self._answer(session, accepted)
            writer.write(f"{reply}\r\n".encode())
            session.errors += reply.startswith("5")
            if reply.startswith("354"):
                self._take(await reader.readuntil(b"\r\n.\r\n"), accepted, is_bounce=is_bounce)
                session.errors = 0
                writer.write(b"250 2.0.0 taken\r\n")

    def _count(self, session: Session) -> str:
        if session.verb not in ("MAIL", "RCPT", "DATA"):
            return ""
        session.steps += 1
        session.rcpts += session.verb == "RCPT"
        return self.ends(session)

    def _answer(self, session: Session, accepted: list[str]) -> str:
        if session.verb == "EHLO":
            return "250-host.test\r\n250 PIPELINING" if self.pipelining else "250 host.test"
        if session.verb == "DATA":
            return "354 go on" if accepted else "554 5.5.1 no valid recipients"
        if session.verb == "RCPT":
            if session.address.startswith("dead") or not (self.has_users or session.address == SENDER):
                return "550 5.1.1 User unknown"
            accepted.append(session.address)
        return "250 2.0.0 ok"

    def _take(self, data: bytes, accepted: list[str], *, is_bounce: bool) -> None:
        if is_bounce:
            self.bounced.update(re.findall(r"Final-Recipient: rfc822; ?(\S+)", data.decode()))
        else:
            self.copies.update(accepted)
            self.messages += 1


@pytest.fixture(autouse=True)
def haste(monkeypatch: pytest.MonkeyPatch, steady_monotonic: None) -> None:
    monkeypatch.setattr(waiting_delivery, "BACK_OFF_FIRST_S", 0.005)
    monkeypatch.setattr(hang_ups, "SMALL_PARTS_AFTER_S", 0)
    monkeypatch.setattr(sweeper, "SWEEP_S", 0.005)
    monkeypatch.setattr(retries, "TURN_S", 0.005)
    monkeypatch.setattr(joint_bounces, "PAUSE_FIRST_S", 0.005)
    monkeypatch.setattr(fetch, "LOOKS_APART_S", 0.005)
    monkeypatch.setattr(node, "build_router_settings", lambda *_: SHORT_PAUSES)


@contextlib.asynccontextmanager
async def relay_to(folder: Path, host: Host) -> AsyncIterator[Bench]:
    """Run a node whose only smart host is `host`. Deferred mail waits until the test has it retried."""
    server = await asyncio.start_server(host.serve, "127.0.0.1", 0, limit=2**20)
    client = build_client()
    bench = Bench(folder, Ordered(HOP.id), client=client, retry_first_s=600)
    bench.targets[HOP.id] = DeliveryTarget(HOP, *server.sockets[0].getsockname())
    try:
        async with bench:
            yield bench
    finally:
        await client.close()
        server.close()


def name_people(pattern: str) -> list[str]:
    """Return an address for each letter: `g` is good, `d` is dead, and at `p` the host may hang up."""
    names = {"g": "good", "d": "dead", "p": "poison"}
    return [f"{names[letter]}{number}@example.org" for number, letter in enumerate(pattern)]


async def send(bench: Bench, host: Host, pattern: str) -> None:
    """Submit a message, and check that each good recipient gets one copy, and each dead one a bounce."""
    people = name_people(pattern)
    good = Counter(address for address in people if address.startswith("good"))
    dead = Counter(address for address in people if address.startswith("dead"))
    assert (await bench.acceptor.accept(message(*people, sender=SENDER))).positive
    await until(lambda: host.copies >= good and ("p" in pattern or host.bounced >= dead))
    await until(lambda: not bench.dispatcher._active)
    assert host.copies == good
    assert "p" in pattern or host.bounced == dead


async def play(folder: Path, host: Host, pattern: str) -> None:
    async with relay_to(folder, host) as bench:
        await send(bench, host, pattern)


def once_at(step: int, last: str) -> Callable[[Session], str]:
    ends = [last]
    return lambda session: ends.pop() if ends and session.steps == step else ""


def after_errors(count: int) -> Callable[[Session], str]:
    """Behave as Postfix does with this `smtpd_hard_error_limit`."""
    return lambda session: TOO_MANY_ERRORS if session.errors >= count else ""


def at_rcpt(count: int, last: str) -> Callable[[Session], str]:
    return lambda session: last if session.verb == "RCPT" and session.rcpts == count else ""


def at_refusal(count: int, last: str) -> Callable[[Session], str]:
    return lambda session: last if session.address.startswith("dead") and session.errors == count - 1 else ""


def at_step(count: int, last: str) -> Callable[[Session], str]:
    return lambda session: last if session.steps == count else ""


@PIPELINING
@pytest.mark.parametrize(
    ("pattern", "limit", "envelopes"),
    [
        ("gggd" * 25, 20, 3),
        ("d" * 25 + "g" * 75, 20, 3),
        ("g" * 75 + "d" * 20, 20, 3),
        ("d" * 45 + "g", 20, 6),
        ("gd" * 4, 1, 10),
    ],
    ids=["scattered", "dead first", "ends at DATA", "more dead than a session takes", "at the first refusal"],
)
async def test_dead_addresses_do_not_stop_the_others(tmp_path, pipelining, pattern, limit, envelopes):
    host = Host(after_errors(limit), pipelining)
    await play(tmp_path, host, pattern)
    assert (host.messages, host.envelopes) == (1, envelopes)


@PIPELINING
async def test_an_mx_host_is_treated_alike_although_the_next_one_is_down(tmp_path, pipelining):
    host = Host(after_errors(3), pipelining)
    server = await asyncio.start_server(host.serve, "127.0.0.1", 0)
    with contextlib.closing(server):
        async with lab(dict(TWO), server.sockets[0].getsockname()[1]) as exchangers:
            bench = Bench(tmp_path, Ordered(f"mx:{DOMAIN}"), client=exchangers.client, retry_first_s=600)
            bench.targets[f"mx:{DOMAIN}"] = exchangers.target()
            async with bench:
                await send(bench, host, "d" * 7 + "g" * 5)
    assert host.messages == 1


@PIPELINING
async def test_a_host_that_ends_at_the_26th_recipient_gets_25_at_a_time(tmp_path, pipelining):
    host = Host(at_rcpt(26, CLOSING), pipelining)
    await play(tmp_path, host, "g" * 100)
    assert host.messages == 4


@PIPELINING
@pytest.mark.parametrize("pattern", ["p" + "g" * 30, "gggp" + "g" * 30, "gpgpgggd"])
async def test_an_address_at_which_the_host_hangs_up_waits_alone(tmp_path, pipelining, pattern):
    host = Host(lambda session: CLOSING if session.address.startswith("poison") else "", pipelining)
    await play(tmp_path, host, pattern)
    assert host.messages == 1


@PIPELINING
@pytest.mark.parametrize("step", [2, 5, 12], ids=["first RCPT", "fourth RCPT", "DATA"])
async def test_one_chance_hang_up_does_not_split_a_message(tmp_path, pipelining, step):
    host = Host(once_at(step, CLOSING), pipelining)
    await play(tmp_path, host, "g" * 10)
    assert (host.messages, host.envelopes) == (1, 2)


async def wait_deferred(bench: Bench) -> None:
    async def is_deferred() -> bool:
        return [claim.delivery.state for claim in await bench.store.list(limit=10)] == [DeliveryState.DEFERRED]

    async with asyncio.timeout(30):
        while not await is_deferred():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def retry(bench: Bench) -> None:
    await bench.store.wake(["default"], bench.context.clock())
    bench.dispatcher.note_unclaimed()


@PIPELINING
@pytest.mark.parametrize("works_for", [0, 5], ids=["from the start", "after five recipients"])
@pytest.mark.parametrize("count", [30, 60])
async def test_a_host_without_its_user_database_bounces_nobody(tmp_path, pipelining, works_for, count):
    def ends(session: Session) -> str:
        host.has_users &= session.rcpts <= works_for
        return after_errors(20)(session)

    host = Host(ends, pipelining)
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("g" * count), sender=SENDER))
        await wait_deferred(bench)
        host.ends = after_errors(20)
        host.has_users = True
        await retry(bench)
        await until(lambda: len(host.copies) == count)
    assert (host.messages, host.bounced) == (1, {})


async def test_other_mail_does_not_prove_that_a_host_knows_its_users(tmp_path):
    host = Host(after_errors(20), has_users=False)
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("g" * 30), sender=SENDER))
        await wait_deferred(bench)
        await bench.acceptor.accept(message(SENDER, sender=SENDER))
        await until(lambda: host.copies)
        await wait_deferred(bench)
        envelopes = host.envelopes
        await retry(bench)
        await until(lambda: host.envelopes > envelopes)
        await wait_deferred(bench)
        host.has_users = True
        await retry(bench)
        await until(lambda: len(host.copies) == 31)
    assert not host.bounced


@PIPELINING
async def test_a_short_fault_does_not_split_a_message_into_small_parts(tmp_path, monkeypatch, pipelining):
    monkeypatch.setattr(hang_ups, "SMALL_PARTS_AFTER_S", 3600)
    host = Host(at_rcpt(2, CLOSING), pipelining)
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("g" * 20), sender=SENDER))
        await wait_deferred(bench)
        assert not host.copies
        host.ends = lambda _session: ""
        await retry(bench)
        await until(lambda: len(host.copies) == 20)
    assert host.messages <= 2, "one recipient may have been set aside"


@PIPELINING
async def test_an_address_that_always_gets_421_is_not_held_against_the_host(tmp_path, pipelining):
    host = Host(lambda session: CLOSING if session.address.startswith("poison") else "", pipelining)
    async with relay_to(tmp_path, host) as bench:
        kinds = []
        bench.context.hooks.attempted.append(lambda _hop, _claim, result: kinds.append(result.kind))
        await send(bench, host, "gggpggg")
        await wait_deferred(bench)
    assert set(kinds[kinds.index(OutcomeKind.ACCEPTED) + 1 :]) == {OutcomeKind.MESSAGE_REFUSED}


async def test_421_for_a_single_address_counts_against_the_host_only_until_it_takes_other_mail(tmp_path):
    host = Host(lambda session: CLOSING if session.address.startswith("poison") else "")
    async with relay_to(tmp_path, host) as bench:
        kinds = []
        bench.context.hooks.attempted.append(lambda _hop, _claim, result: kinds.append(result.kind))
        await send(bench, host, "p")
        assert set(kinds) == {OutcomeKind.HOP_TEMPFAIL}
        await send(bench, host, "g")
        await retry(bench)
        await until(lambda: kinds[-1] is not OutcomeKind.ACCEPTED)
        await wait_deferred(bench)
    assert kinds[-1] is OutcomeKind.MESSAGE_REFUSED


async def test_further_messages_for_an_address_that_gets_421_do_not_count_against_the_host(tmp_path):
    host = Host(lambda session: CLOSING if session.address.startswith("poison") else "")
    async with relay_to(tmp_path, host) as bench:
        kinds = {}
        bench.context.hooks.attempted.append(lambda _hop, claim, result: kinds.setdefault(claim.key, result.kind))
        for count in range(1, 5):
            await bench.acceptor.accept(message(*name_people("p"), sender=SENDER))
            await until(lambda count=count: len(kinds) == count)
    assert list(kinds.values()) == [OutcomeKind.HOP_TEMPFAIL, *[OutcomeKind.MESSAGE_REFUSED] * 3]


async def test_a_list_of_only_dead_addresses_bounces_after_an_hour(tmp_path, monkeypatch):
    host = Host(after_errors(20))
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("d" * 30), sender=SENDER))
        await wait_deferred(bench)
        monkeypatch.setattr(hang_ups, "SOFT_BOUNCE_S", 0)
        await retry(bench)
        await until(lambda: len(host.bounced) == 30)


async def test_the_search_for_the_dead_addresses_goes_on_after_a_deferral(tmp_path, monkeypatch):
    monkeypatch.setattr(hang_ups, "QUICK_RETRIES_MAX", 1)
    host = Host(after_errors(1))
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("d" * 8 + "g"), sender=SENDER))
        await wait_deferred(bench)
        assert not host.copies
        await retry(bench)
        await until(lambda: host.copies)


@pytest.mark.parametrize("last", [DROP, "452 4.2.2 mailbox full"])
async def test_health_names_mail_that_keeps_failing(tmp_path, monkeypatch, last):
    monkeypatch.setattr(stuck_mail, "CHECK_S", 0.005)
    monkeypatch.setattr(stuck_mail, "REPEATS_MIN", 2)

    def list_texts() -> list[str]:
        return [problem.text for problem in bench.problems.current() if problem.cause == Cause.MAIL_WAITS]

    host = Host(lambda session: last if session.verb == "RCPT" else "")
    async with relay_to(tmp_path, host) as bench:
        await bench.acceptor.accept(message(*name_people("p"), sender=SENDER))
        await wait_deferred(bench)
        assert not list_texts()
        await retry(bench)
        await until(list_texts)
        assert list_texts()[0].startswith("1 failed 2 times or more, such as Q00000000001: ")
        host.ends = lambda _session: ""
        await retry(bench)
        await until(lambda: not list_texts())


@pytest.mark.parametrize(("age_s", "is_believed"), [(3599, False), (3600, True)])
def test_a_refusal_is_believed_after_an_hour_or_an_accepted_part(age_s, is_believed):
    at = datetime(2030, 1, 1, tzinfo=UTC)
    note = HangUpNote(refused_at=at - timedelta(seconds=age_s))
    assert hang_ups.is_believed(note, at) is is_believed
    assert hang_ups.is_believed(replace(note, is_confirmed=True), at)


def test_another_hop_gets_the_whole_envelope():
    recipients = message(*name_people("dgg")).envelope.recipients
    note = HangUpNote(("host:a",), set_aside=("dead0@example.org",), recipients_max=1)
    assert hang_ups.list_offered(note, "host:a", recipients) == [recipients[1]]
    assert hang_ups.list_offered(note, "host:b", recipients) == recipients


ENDINGS = {"once": (once_at, 1), "rcpt": (at_rcpt, 2), "refusal": (at_refusal, 2), "step": (at_step, 4)}
"""How a host ends sessions, each with the least count at which it can still take a message and refuse an address."""
SIZES = (1, 2, 3, 5, 8, 21, 50, 120) if FULL else (4,)


def list_patterns(size: int) -> list[str]:
    """Return envelopes in which no recipient is dead, or a quarter are: scattered, the first, or the last."""
    dead = min(size - 1, -(-size // 4))
    good = size - dead
    return list(dict.fromkeys(["g" * size, ("gdgg" * size)[:size], "d" * dead + "g" * good, "g" * good + "d" * dead]))


@pytest.mark.slow
@PIPELINING
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("size", SIZES)
async def test_each_recipient_has_its_fate_wherever_the_session_ends(
    tmp_path, record_property, size, ending, pipelining
):
    build, least = ENDINGS[ending]
    most = Counter[str]()
    host = Host(lambda _session: "", pipelining)
    async with relay_to(tmp_path, host) as bench:
        for number, pattern in enumerate(list_patterns(size)):
            steps = pattern.count("d") if ending == "refusal" else size + 2
            for count in range(least, steps + 1):
                print(f"{pattern} {ending} {count}")
                host.begin_anew(build(count, CLOSING if (count + number) % 2 else DROP))
                bench.context.client.forget(HOP)
                await send(bench, host, pattern)
                most |= Counter(envelopes=host.envelopes, messages=host.messages)
                assert host.messages == 1 or ending in ("rcpt", "step")
    record_property("most", dict(most))
    # Each part may be tried on a used session first, and each dead address may end a session before that.
    assert most["envelopes"] <= 3 * size + 6
