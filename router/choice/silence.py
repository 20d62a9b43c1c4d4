"""Decides what a long silence in one attempt means: whether the hop is to blame, and whether the message leaves.

A message that waits in a queue inside a busy host is not unanswered. Any other one counts against its hop
(`router.links.hangs`), and leaves the session if that is safe and another of its hops works.
"""

from __future__ import annotations

from router.choice import gate
from router.choice.backlog import Backlogs
from router.choice.bars import Chooser
from router.choice.case import Case
from router.links.exit_reports import ExitReports
from router.links.measured_link import MeasuredLink
from router.reading import Silence, Step

BURST_MIN = 3
"""With this many messages at a host at once, they may wait there for each other."""
BACKLOG_MIN = 20
"""With this many messages of a class in the cluster, they may wait inside a host for those of other nodes."""
MOVING_MPS = 0.2
"""Such a backlog moves if the cluster delivers at least this many of its messages a second."""
QUEUE_GROWTH = 3.0
"""A message may wait in a queue this many times as long as the last one that was answered."""
LONG_S = 25.0
"""After this silence, a message no longer gives its hop the benefit of a doubt."""
MAY_LEAVE = frozenset({Chooser.ROUTER, Chooser.SINK, Chooser.FALLBACK, Chooser.HAND_OVER})
"""The choosers that may have another hop for a message."""


def is_queued(
    link: MeasuredLink, class_id: str, silence: Silence, backlogs: Backlogs, reports: ExitReports, now: float
) -> bool:
    """Return True if a silent message probably waits behind other mail, which the hop is working off."""
    if link.hangs.is_ejected:
        return False
    is_busy = link.peak_connections >= BURST_MIN and now - link.accepted_at < silence.patience_s
    if is_busy and (_lacks_sessions(link, silence) or _shows_queue(link, silence)):
        return True
    # The rest is weaker evidence, for which no message waits that could safely go elsewhere.
    if silence.can_leave or not link.is_exit or silence.silent_s >= LONG_S:
        return False
    if link.awaits_large_mail(now) or reports.has_large_mail(link.hop):
        return True
    total = backlogs.sum_cluster(class_id, now)
    return total.backlog >= BACKLOG_MIN and total.exit_mps >= MOVING_MPS


def should_leave(case: Case, link: MeasuredLink, silence: Silence) -> bool:
    """Return True if an unanswered message is better off at another hop. The caller has checked that this is safe.

    It returns to a hop that it has left before, or takes one that is only slow, when it has waited for `LONG_S`.
    """
    query = case.query
    if case.chooser not in MAY_LEAVE or query.stay_at == link.hop:
        return False
    if silence.silent_s >= LONG_S:
        mute = {other.hop for other in case.view.ejected if not other.answers_late}
        has_recovered = not link.hangs.is_ejected  # so only this session is dead, and a new one is worth a try
        return gate.has_working_hop(case, {link.hop} if has_recovered else {link.hop, *mute})
    ejected = {other.hop for other in case.view.ejected}
    may_try_peer = link.hangs.is_ejected and not query.trace  # the fault may be that of this node's link
    hopeless = {*query.hung_at, *case.view.hanging, *(() if may_try_peer else (link.hop,))}
    return gate.has_working_hop(case, hopeless, not_from_here=ejected)


def _lacks_sessions(link: MeasuredLink, silence: Silence) -> bool:
    """Return True if a host may be letting a new session wait until one of this node's many others ends."""
    return silence.step in (Step.CONNECT, Step.GREETING) and link.inflight >= link.settings.window_first_smart_host


def _shows_queue(link: MeasuredLink, silence: Silence) -> bool:
    """Return True if the hop's last reply has waited in a queue that is long enough to explain the silence."""
    waited_s = link.latency.last_s - link.latency.least_s
    return QUEUE_GROWTH * waited_s >= silence.silent_s
