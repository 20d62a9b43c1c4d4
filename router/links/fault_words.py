"""Words why a link takes no mail, or only little. Each text continues a sentence that begins with the host's name.

A node uses these texts for its own waiting mail, and advertises them for the mail that waits at other nodes. They have
no times or counts, so that they stay the same while a fault lasts. They are only shown, and never to senders.
"""

import re

from router.decision import HopState
from router.limits.limiter import Limiter
from router.links.measured_link import MeasuredLink

_COUNT = re.compile(r"^\d+ failures in a row, the last: ")
_STEPS = {"AUTH": "refuses the login", "STARTTLS": "fails the TLS handshake", "TLS": "fails the TLS handshake"}
"""The words for a session that has failed at one of these steps."""


def describe_quota(limiter: Limiter) -> str:
    return f"is at its limit: {limiter.explain_lack() or limiter.reply}"


def describe_pace(link: MeasuredLink, now: float) -> str:
    """Name the configured or learned rate that limits a link. The text is empty if none does."""
    limiter = link.limiter
    if limiter is None:
        return ""
    if not link.is_paced(now) and link.capacity_mps(now) < limiter.rate_mps:
        return ""
    slowest = min((pace.limit for pace in limiter.paces), key=lambda limit: limit.count / limit.period_s, default=None)
    if slowest is not None and slowest.count / slowest.period_s <= limiter.rate_mps:
        return f"is at its limit: its configured rate is {slowest}"
    return f"throttles mail: {limiter.reply}" if limiter.reply else "throttles mail"


def describe_drain(name: str) -> str:
    return f"is drained, until `smtpmesh host undrain {name}`"


def describe_hang(step: str) -> str:
    return f"does not answer in time: mail hangs at {step}"


def describe_sessions(state: HopState, reason: str) -> str:
    reason = _COUNT.sub("", reason)
    if state is not HopState.REFUSING:
        return f"is down: {reason}"
    step, _, rest = reason.partition(": ")
    return f"{_STEPS[step]}: {rest}" if step in _STEPS else f"refuses sessions: {reason}"
