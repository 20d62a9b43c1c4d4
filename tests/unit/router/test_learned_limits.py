"""Limits that a host reveals by its replies are found once, kept by all relays together, and tried again gently."""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable

import pytest

from gossip.linkstate import NO_LIMITS, LearnedRate, RevealedLimits, Snapshot
from router.decision import AttemptOutcome, MailFacts, OutcomeKind, RouteQuery
from router.links import learned_rate
from router.links.host_limits import GROW_AGAIN_S, GROW_FIRST_S, HostLimits
from router.links.learned_rate import RateFinder
from tests.unit.router.example_meshes import CLASS, build_engine, host, link, record

STEP_S = 1.0
LIMIT = 60
SAYS_WHY, SAYS_NOTHING = "MAIL: 450 4.7.1 Too many messages a minute", "MAIL: 451 4.7.1 try later"


def last_minute(limit: int) -> Callable[[float], bool]:
    """A host that counts the last 60 seconds."""
    taken = deque[float]()

    def take(now: float) -> bool:
        while taken and now - taken[0] >= 60:
            taken.popleft()
        if len(taken) < limit:
            taken.append(now)
            return True
        return False

    return take


def clock_minute(limit: int) -> Callable[[float], bool]:
    """A host that counts from one full minute to the next."""
    taken = Counter[int]()

    def take(now: float) -> bool:
        taken[int(now / 60)] += 1
        return taken[int(now / 60)] <= limit

    return take


class Relays:
    """Six relays with more mail than one host takes, in virtual time; gossip every second."""

    def __init__(self, take: Callable[[float], bool], reply: str = SAYS_WHY, senders: int = 10) -> None:
        self.take, self.reply, self.senders = take, reply, senders
        self.engines = [build_engine(number) for number in range(1, 7)]
        self.now, self.count = 0.0, 0
        self.taken, self.refused = list[float](), list[float]()

    def run(self, until: float, mps: float = 2.0) -> None:
        """Each relay has so many messages a second, or as many as it may send."""
        waiting = 0.0
        while self.now < until:
            self.now += STEP_S
            waiting = min(10.0, waiting + mps * STEP_S)
            for engine in self.engines:
                for _ in range(int(waiting)):
                    if not self.send(engine):
                        break
                engine.on_timer(self.now)
            waiting -= int(waiting)
            self.gossip()

    def send(self, engine) -> bool:  # type: ignore[no-untyped-def]
        self.count += 1
        mail = MailFacts(f"m{self.count}", f"s{self.count % self.senders}@a.test", (f"d{self.count % 97}.test",))
        hop, _ = engine.pick(RouteQuery(CLASS, mail=mail if engine.refusals else None), self.now)
        if hop is None:
            return False
        engine.begin(hop, CLASS, self.now, message=mail.message)
        accepted = self.take(self.now)
        (self.taken if accepted else self.refused).append(self.now)
        kind = OutcomeKind.ACCEPTED if accepted else OutcomeKind.MESSAGE_REFUSED
        told = mail if not accepted or engine.refusals else None
        outcome = AttemptOutcome(
            hop, kind, self.now, 0.05, mail=told, unclear=not accepted, for_now=not accepted, reason=self.reply
        )
        engine.record(outcome, CLASS, self.now + 0.05)
        return True

    def gossip(self) -> None:
        nodes = [record(number + 1, engine.links(self.now)) for number, engine in enumerate(self.engines)]
        for engine in self.engines:
            engine.apply(Snapshot("s", tuple(nodes)), self.now)

    def count_since(self, since: float) -> tuple[int, int]:
        """Accepted and refused messages."""
        return sum(at > since for at in self.taken), sum(at > since for at in self.refused)


@pytest.mark.slow
@pytest.mark.parametrize("counts", [last_minute, clock_minute])
@pytest.mark.parametrize("reply", [SAYS_WHY, SAYS_NOTHING])
def test_six_relays_use_what_a_host_takes_and_hardly_run_into_its_limit(
    counts: Callable[[int], Callable[[float], bool]], reply: str
) -> None:
    relays = Relays(counts(LIMIT), reply)
    relays.run(720)
    taken, refused = relays.count_since(60)
    assert refused <= 3
    assert taken >= 0.95 * LIMIT * 11


@pytest.mark.slow
def test_mail_of_a_single_sender_shows_the_limit_too() -> None:
    relays = Relays(last_minute(LIMIT), senders=1)
    relays.run(300)
    taken, refused = relays.count_since(60)
    assert refused == 0
    assert taken >= 0.95 * LIMIT * 4


@pytest.mark.slow
def test_a_host_that_takes_more_by_now_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(learned_rate, "TRIES_S", (30.0, 30.0, 30.0))
    relays = Relays(last_minute(LIMIT))
    relays.run(60)
    relays.take = last_minute(LIMIT + 20)
    relays.run(600)
    assert relays.count_since(540)[0] >= LIMIT + 7


def test_a_restarted_relay_remembers(relays_with_limit: Relays) -> None:
    (engine, *_), now = relays_with_limit.engines, relays_with_limit.now
    known = engine.limits.known()
    assert known == {"host:a": RevealedLimits(LearnedRate(LIMIT, 1, 10, 2))}
    again = build_engine(1)
    again.limits.recall(known, now)
    assert again.limits.known()["host:a"].rate.per_minute == LIMIT
    (chosen,) = again.decide(RouteQuery(CLASS), now).candidates
    assert chosen.reason.endswith("learned limits: 60 messages a minute")


def test_a_new_relay_hears_of_the_limit(relays_with_limit: Relays) -> None:
    now = relays_with_limit.now
    links = [record(number + 1, engine.links(now)) for number, engine in enumerate(relays_with_limit.engines)]
    new = build_engine(7)
    new.apply(Snapshot("s", (*links, record(7, [link(host("a"))]))), now)
    (edge,) = (edge for edge in new.edges() if edge.exit)
    assert edge.rate is not None
    assert (edge.rate.per_minute, edge.rate.part) == (LIMIT, 8)


@pytest.fixture(scope="module")
def relays_with_limit() -> Relays:
    """Six relays that have found the limit."""
    relays = Relays(last_minute(LIMIT))
    relays.run(20)
    return relays


@pytest.mark.parametrize("outage_s", [6, 12, 50])
def test_a_host_that_deferred_everything_for_a_while_is_not_held_to_what_it_took_before(outage_s: float) -> None:
    ends = 60 + outage_s
    relays = Relays(lambda now: not 60 < now <= ends, SAYS_NOTHING)
    relays.run(ends, mps=1)
    relays.run(ends + 30, mps=5)
    assert relays.count_since(ends + 20) == (6 * 5 * 10, 0)


@pytest.mark.slow
def test_greylisting_is_no_limit() -> None:
    rng = random.Random(1)
    relays = Relays(lambda _: rng.random() < 0.7, SAYS_NOTHING)
    relays.run(300, mps=0.5)
    assert not any(limits.rate.per_minute for engine in relays.engines for limits in engine.limits.known().values())


@pytest.mark.parametrize(
    ("reply", "sender", "recipient", "repeated"),
    [
        ("RCPT: 451 later", "s{}@a.test", "ann@b.test", False),
        ("RCPT: 451 later", "s{}@a.test", "r{}@b.test", False),
        ("RCPT: 451 mailbox quota exceeded", "s{}@a.test", "ann@b.test", False),
        ("MAIL: 451 later", "sue@a.test", "r@b{}.test", False),
        ("RCPT: 451 later", "s{}@a.test", "r@b{}.test", True),
    ],
)
def test_deferred_mail_with_a_reason_of_its_own_shows_no_limit(
    reply: str, sender: str, recipient: str, repeated: bool
) -> None:
    finder = RateFinder()
    for number in range(100):
        to = recipient.format(number)
        mail = MailFacts(f"m{number}", sender.format(number), (to.partition("@")[2],), repeated, recipient=to)
        assert not finder.note_refused(mail, reply, 500, 1.0, part=0)


def test_the_limit_of_one_sender_does_not_stop_others() -> None:
    finder = RateFinder()
    for number in range(3):
        finder.note_refused(MailFacts(f"m{number}", "eve@a.test", ("x.test",)), SAYS_WHY, 20, 1.0, part=0)
    assert (finder.found.per_minute, finder.only) == (20, "eve@a.test")
    assert not finder.test(MailFacts("m4", "eve@a.test", ("y.test",)))
    ann = MailFacts("m5", "ann@a.test", ("y.test",))
    assert finder.test(ann)
    assert finder.note_accepted(ann, 20.0)
    assert finder.found.per_minute == 0
    for number in range(10):
        finder.note_refused(MailFacts(f"n{number}", "eve@a.test", ("x.test",)), SAYS_WHY, 20, 40.0, part=0)
    assert finder.found.per_minute == 0, "known to be about her"


def test_connections_are_as_many_as_the_host_keeps_and_one_more_now_and_then() -> None:
    limits = HostLimits()
    for others in (7, 6, 5):
        limits.refuse_connection(others, 1.0)
    assert limits.connections_max == 5
    assert not limits.grow_connections(GROW_FIRST_S, 20)
    assert limits.grow_connections(GROW_FIRST_S + 2, 20)
    assert limits.connections_max == 6
    limits.refuse_connection(5, GROW_FIRST_S + 3)
    assert limits.connections_max == 5
    assert not limits.grow_connections(GROW_FIRST_S + 3 + 1.9 * GROW_FIRST_S, 20), "twice as late as before"
    now = GROW_FIRST_S + 4 + 2 * GROW_FIRST_S
    while limits.connections_max:
        assert limits.grow_connections(now, 8)
        now += GROW_AGAIN_S
    assert limits.advertise() is NO_LIMITS


def test_a_refused_session_shows_how_many_connections_there_may_be() -> None:
    engine = build_engine(1)
    for _ in range(2):
        engine.begin(host("a"), CLASS, 1.0)
    for _ in range(2):
        engine.record(AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, 1.0, 0.05), CLASS, 1.1)
    for _ in range(4):
        engine.begin(host("a"), CLASS, 2.0)
    refused = AttemptOutcome(
        host("a"), OutcomeKind.HOP_TEMPFAIL, 2.0, mail=MailFacts("m", "s", ("d",)), session_refused=True
    )
    assert engine.record(refused, CLASS, 2.1).limits_changed
    (edge,) = engine.edges()
    assert edge.window.size_max == 3
