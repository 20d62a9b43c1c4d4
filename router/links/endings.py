"""Reads what the outcome of an attempt says about the limits of its hop."""

from router.decision import ACCEPTED, AttemptOutcome, HopKind, OutcomeKind
from router.limits.learned import LONG_PAUSE_S
from router.limits.limit import UNITS_S
from router.limits.limiter import Ending
from router.links.measured_link import MeasuredLink
from router.reading import About, Reading, Stage


def read_ending(outcome: AttemptOutcome, link: MeasuredLink, now: float) -> Ending:
    """Return how an attempt has ended, as far as that matters for the limits of its hop."""
    if outcome.kind is ACCEPTED:
        return Ending.ACCEPTED
    if outcome.kind is OutcomeKind.IN_DOUBT:
        return Ending.IN_DOUBT
    reading = outcome.reading
    if reading is None or reading.per_session:
        return Ending.OTHER
    if reading.about is About.RATE:
        is_long = reading.period_s >= UNITS_S["hour"] or outcome.retry_after_s >= LONG_PAUSE_S
        return Ending.QUOTA if is_long else Ending.RATE
    if reading.stage is Stage.CONNECT:
        return Ending.CONNECTIONS if _is_one_session_too_many(outcome, reading, link) else Ending.OTHER
    if reading.about is About.CONNECTIONS:
        return Ending.CONNECTIONS
    return Ending.UNEXPLAINED if _may_be_throttling(reading, link, now) else Ending.OTHER


def _is_one_session_too_many(outcome: AttemptOutcome, reading: Reading, link: MeasuredLink) -> bool:
    """Return True if a host seems to have refused a session because this node has too many open there.

    If the session was the only one, its refusal is a failure of the link and shows no limit.
    """
    if not link.in_service or link.open_count <= 1:
        return False
    is_vague_4yz = not reading.permanent and reading.about in (About.HOST, About.UNKNOWN)
    return reading.about is About.CONNECTIONS or (is_vague_4yz and outcome.kind is OutcomeKind.HOP_TEMPFAIL)


def _may_be_throttling(reading: Reading, link: MeasuredLink, now: float) -> bool:
    """Return True for an unexplained 4yz reply of a host that has taken mail lately. Greylisting is done at RCPT."""
    if reading.permanent or reading.about is not About.UNKNOWN or reading.stage is Stage.RCPT:
        return False
    return link.capacity.count_lately(now) > 0 or (link.limiter is not None and link.limiter.rate.active)


def is_surplus_connection(outcome: AttemptOutcome, link: MeasuredLink) -> bool:
    """Return True if a smart host has turned away one of many connections, and may well be serving the others.

    That is no failure of the link. If the host is down, the last of the connections or a stall shows it.
    """
    if not _was_turned_away(outcome) or link.hop.kind is not HopKind.SMART_HOST or not link.usable:
        return False
    has_known_limit = link.limiter is not None and link.limiter.connections.most > 0
    # Any host is expected to allow the few connections with which a link starts.
    if link.peak_connections <= link.settings.window_first_smart_host and not has_known_limit:
        return False
    other_count = link.inflight if outcome.probe else link.inflight - 1
    return (other_count > 0 and not link.stalled) or link.breaker.succeeded_at > outcome.began


def _was_turned_away(outcome: AttemptOutcome) -> bool:
    """Return True if an attempt or a probe has got no session."""
    if outcome.kind is OutcomeKind.HOP_TEMPFAIL:
        return outcome.probe or (outcome.reading is not None and outcome.reading.stage is Stage.CONNECT)
    return outcome.kind is OutcomeKind.CONNECT_FAILED
