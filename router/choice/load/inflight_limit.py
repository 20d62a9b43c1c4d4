"""Limits the mail that an exit has in flight to what it can finish soon.

Mail that waits inside a host can take no other path, and urgent mail cannot overtake it. So if a class has several
exits, each may have `speed * horizon` messages in flight. A slow exit then gets little. Near the end of a burst the
horizon shrinks to the time that the cluster still needs, so that all exits finish together.
"""

import math

from router.choice.load.backlog import Backlogs
from router.choice.views.class_view import ClassView
from router.links.measured_link import MeasuredLink

HORIZON_MIN_S = 1.0
"""The shortest horizon of a host. With a higher value, more mail is caught inside a quick host that slows down."""
HORIZON_BASELINES = 2.0
"""A host's horizon is `HORIZON_BASELINES * baseline latency`, from `HORIZON_MIN_S` to `HORIZON_USUAL_MAX_S`."""
HORIZON_USUAL_MAX_S = 3.0
"""The bound on that product. With a higher value, a host whose baseline includes a queue keeps that queue."""
HORIZON_LATENCIES = 2.0
"""A host's horizon is at least `HORIZON_LATENCIES * least latency`, so that its window can double in each round.

A higher value lets much mail wait inside a host that several nodes share, where even the least latency has a wait.
"""
HORIZON_MAX_S = 3600.0
"""The horizon while nothing is known: of a host that has not replied, or of a class that is not being delivered."""
TIME_LEFT_SHARE = 0.8
"""The horizon is at most `TIME_LEFT_SHARE * backlog / rate` of the cluster. With more, a slow exit finishes last."""
TIME_LEFT_MIN_S = 1.5
"""The least value of that bound. With a lower one, it would throttle steady mail, which has hardly any backlog."""
WAIT_GROWTH = 1.5
"""The next message is expected to wait `WAIT_GROWTH * last latency` inside a host, whose queue may since have grown.

With a higher value, a slow cheap host is idle for longer at the end of a burst.
"""


def count_allowed(link: MeasuredLink, view: ClassView, backlogs: Backlogs, now: float) -> float:
    """Return how many more messages an exit may have in flight: as many as it can finish within a time horizon.

    This keeps mail from piling up at a slow exit while others are idle. The result is infinite if no limit applies. The
    horizon shrinks as the cluster nears the end of its backlog, so that all exits finish together.
    """
    if not _is_limited(link, view):
        return math.inf
    time_left_s = estimate_time_left_s(backlogs, view.destination.class_id, now)
    if HORIZON_USUAL_MAX_S < link.latency.least_s < math.inf:  # if all exits are slow, holding mail back gains nothing
        quickest_s = min(tier.estimate_latency_s() for tier in view.tiers)
        time_left_s = max(time_left_s, HORIZON_LATENCIES * quickest_s)
    # The shorter of the host's own horizon and the cluster's remaining time applies, but the tier's minimum wins.
    horizon_s = min(compute_horizon_s(link), time_left_s)
    horizon_min_s = compute_tier_horizon_s(view, link.terms.cost)
    return count_finished_within(link, max(horizon_s, horizon_min_s), now)


def _is_limited(link: MeasuredLink, view: ClassView) -> bool:
    """Return True if an exit's mail in flight is to be limited, because mail held back may find a quicker exit.

    That needs at least two exits that do not hang. A node without peers limits only a slow exit, and only if it has
    another one of the same cost.
    """
    if len(view.destination.exits) - len(view.hanging) < 2:
        return False
    if view.peers:
        return True
    is_slow = link.latency.last_s > HORIZON_USUAL_MAX_S
    return is_slow and any(other is not link and other.terms.cost == link.terms.cost for other in view.exits)


def would_finish_last(link: MeasuredLink, view: ClassView, backlogs: Backlogs, now: float) -> bool:
    """Return True if a message would wait inside a host for longer than the cluster needs for its backlog.

    The host's replies show that wait, which includes the mail of all other nodes. If it has left mail unanswered, the
    wait is longer than any reply has shown.
    """
    wait_s = WAIT_GROWTH * link.latency.last_s
    return link.is_silent or wait_s > estimate_time_left_s(backlogs, view.destination.class_id, now)


def count_finished_within(link: MeasuredLink, horizon_s: float, now: float) -> int:
    """Return how many more messages a host can finish in this time.

    An idle host may always have one. A silent host that answers probes may have a second, which shows whether it hangs.
    """
    least = 2 if link.watch.answers_probes else 1
    return max(least, round(link.speed_mps(now) * horizon_s)) - link.inflight


def compute_horizon_s(link: MeasuredLink) -> float:
    """Return the longest time that a host should need for all the mail that it has."""
    usual_s = min(HORIZON_USUAL_MAX_S, HORIZON_BASELINES * link.window.baseline_s)
    return min(HORIZON_MAX_S, max(HORIZON_MIN_S, usual_s, HORIZON_LATENCIES * link.latency.least_s))


def estimate_time_left_s(backlogs: Backlogs, class_id: str, now: float) -> float:
    """Return the time within which an exit must finish its mail of a class, so as not to be the last one.

    That is a little less than the whole cluster needs for its backlog at its present rate.
    """
    total = backlogs.sum_cluster(class_id, now)
    if not total.exit_mps:
        return HORIZON_MAX_S
    return min(HORIZON_MAX_S, max(TIME_LEFT_MIN_S, TIME_LEFT_SHARE * total.backlog / total.exit_mps))


def compute_tier_horizon_s(view: ClassView, cost: int) -> float:
    """Return how many seconds' worth of mail the exits of one cost may always have in flight.

    With less, a cheap host whose replies take seconds would get few messages at a time, and its mail would overflow.
    The result is 0 for a quick tier and for the most expensive one.
    """
    latency_s = next((tier.estimate_latency_s() for tier in view.tiers[:-1] if tier.cost == cost), 0.0)
    return HORIZON_LATENCIES**2 * latency_s if latency_s > HORIZON_MIN_S else 0.0
