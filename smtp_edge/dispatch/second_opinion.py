"""Decides what follows when an exit refuses a message for an unclear reason. Pure.

A bounce cannot be taken back, and a host that has this node on a blocklist refuses all mail with the replies that it
has for spam. So no mail bounces before other exits and other messages show what the refusal is about:

    refused                          another exit is there          no other, or all have refused
    at MAIL, RCPT or DATA            it is tried at once            `for now`: deferred. For good: what does the host
    after the final dot, while the   it is tried at once            do with the mail of others?
    host refuses others' mail, too                                      takes it          the message bounces
    after the final dot              not tried: the host may have       refuses it, too   it is kept and tried again
                                     refused the content                not known         wait `VERDICT_S`, then as
                                                                                          above, or it bounces
"""

from __future__ import annotations

import enum

from router.decision import HopKind, Standing
from smtp_edge.client.attempt import AttemptResult

VERDICT_S = 3.0
"""How long to wait for other mail to show what a refusal is about."""


class Next(enum.Enum):
    """The next step for a refused delivery."""

    SETTLE = enum.auto()
    """Take the reply as it is: bounce or defer."""
    ELSEWHERE = enum.auto()
    """Try another exit."""
    WAIT = enum.auto()
    """Decide again after `VERDICT_S`."""
    KEEP = enum.auto()
    """The host refuses all mail: defer, even after a permanent refusal."""


def choose_next(
    kind: HopKind, result: AttemptResult, standing: Standing, *, alternative: bool, waited: bool = False
) -> Next:
    """Choose what follows a refusal.

    `alternative` says that another exit could take the message, and `waited` that `VERDICT_S` has passed.
    """
    if not result.unclear or kind is HopKind.PEER:
        return Next.SETTLE
    refuses_others = standing is Standing.REFUSES_OTHERS
    if alternative and (refuses_others or not result.after_dot):
        return Next.ELSEWHERE
    if result.reply is None or result.reply.transient or standing is Standing.TAKES_OTHERS:
        return Next.SETTLE
    if not waited:
        return Next.WAIT
    return Next.KEEP if refuses_others else Next.SETTLE
