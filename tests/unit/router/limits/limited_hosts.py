"""A smart host with limits and its backup, and the events that tests of limits report to an engine."""

from dataclasses import replace

from gossip.linkstate import LimitUse, Load, Snapshot
from router.decision import AttemptOutcome, ExitHop, OutcomeKind
from router.engine import RoutingEngine
from router.limits.limit import parse_limit
from router.reading import About, Reading, Stage
from router.settings import BACKUP_COST
from router.terms import Terms
from tests.support.simulation.example_meshes import CLASS, host, link, record

A, B = host("a"), host("b")
TOO_FAST = Reading(About.RATE, Stage.MAIL)
BACKUP = ExitHop(B, "b", terms=Terms(cost=BACKUP_COST))


def limited(*limits: str) -> ExitHop:
    return ExitHop(A, "a", limits=tuple(map(parse_limit, limits)))


def throttle(
    engine: RoutingEngine, now: float, reading: Reading = TOO_FAST, kind: OutcomeKind = OutcomeKind.MESSAGE_REFUSED
) -> None:
    engine.begin(A, CLASS, now)
    engine.record(AttemptOutcome(A, kind, now, reason="451 slow down", reading=reading), CLASS, now)


def receive_uses(engine: RoutingEngine, uses: list[LimitUse], now: float) -> None:
    """Apply the advertisement of one other relay, which reports these uses of the host's limits."""
    other = replace(record(2, [link(A)]), load=Load(limits=tuple(uses)))
    engine.apply(Snapshot("s", (record(1, [link(A)]), other)), now)


def send_to(engine: RoutingEngine, recipients: int, now: float) -> None:
    engine.begin(A, CLASS, now, recipients=recipients)
    engine.record(AttemptOutcome(A, OutcomeKind.ACCEPTED, now, latency_s=0.1, recipients=recipients), CLASS, now)
