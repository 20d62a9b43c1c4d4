"""Nobody's mail bounces because one host refuses everybody, and refused content is not hawked around."""

from __future__ import annotations

import pytest

from router.decision import HopKind, OutcomeKind, Standing
from smtp_edge.client.attempt import AttemptResult
from smtp_edge.dispatch.outcome import Next, choose_next
from smtp_edge.reply import Reply

TAKES, REFUSES, UNKNOWN = Standing.TAKES_OTHERS, Standing.REFUSES_OTHERS, Standing.UNKNOWN


def refused(code: int, *, after_dot: bool = False, unclear: bool = True) -> AttemptResult:
    return AttemptResult(OutcomeKind.MESSAGE_REFUSED, reply=Reply(code, "no", ""), unclear=unclear, after_dot=after_dot)


@pytest.mark.parametrize(
    ("result", "standing", "alternative", "waited", "chosen"),
    [
        (refused(554), UNKNOWN, True, False, Next.ELSEWHERE),
        (refused(451), TAKES, True, False, Next.ELSEWHERE),
        (refused(554, after_dot=True), REFUSES, True, False, Next.ELSEWHERE),
        (refused(554, after_dot=True), TAKES, True, False, Next.SETTLE),
        (refused(554, after_dot=True), UNKNOWN, True, False, Next.WAIT),
        (refused(554), TAKES, False, False, Next.SETTLE),
        (refused(554), REFUSES, False, False, Next.WAIT),
        (refused(554), REFUSES, False, True, Next.KEEP),
        (refused(554), UNKNOWN, False, True, Next.SETTLE),
        (refused(451), REFUSES, False, False, Next.SETTLE),
        (refused(550, unclear=False), REFUSES, True, False, Next.SETTLE),
    ],
)
def test_what_follows(result: AttemptResult, standing: Standing, alternative: bool, waited: bool, chosen: Next) -> None:
    found = choose_next(HopKind.SMART_HOST, result, standing, alternative=alternative, waited=waited)
    assert found is chosen


def test_a_peer_is_taken_at_its_word() -> None:
    assert choose_next(HopKind.PEER, refused(554), REFUSES, alternative=True) is Next.SETTLE
