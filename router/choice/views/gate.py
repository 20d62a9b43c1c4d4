"""Answers whether a message may use a next hop now, and if not, why and until when. Begin with `check`.

Every routing step asks here, and so does everything that shows or explains a hop. The detectors are in `router.health`,
`router.links`, `router.limits` and `router.sites`. What they know becomes an `Exclusion`:

    an exclusion applies to     it is found by            and is stored
    all mail of a class         `list_class_exclusions`   in the `ClassView`
    all mail on a link          `find_link_exclusion`     nowhere
    an exit, by its settings    `detectors`               in the `RoutingContext` of each message
    one message                 `detectors`               in the `RoutingContext` of that message
    a busy link, for a moment   `_find_load_exclusion`    nowhere

A new reason needs a constant below, and a few lines in one of these places. A view is not rebuilt as time passes, so a
reason that depends on the clock belongs in the context. The gate judges one link, and `exit_paths` whole paths.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from router.choice.views.context import RoutingContext
from router.choice.views.exclusions import Exclusion, ExclusionReason, RoutingMode
from router.decision import UP, CandidateVerdict, Hop, HopState
from router.health.breaker import FAILED
from router.health.streaks import Streak
from router.health.suspensions import Suspensions
from router.links.measured_link import MeasuredLink
from router.policy import DestinationClass, PolicyRefusal
from router.waiting import NoHop, Obstacle

URGENT_YIELD_S = 1.5
"""Urgent mail tests an unresponsive hop only if no other mail has done so in this time.

It is above the second after which waiting mail is routed again, so that any other waiting message goes first.
"""

# -- the reasons -------------------------------------------------------------------------------------------------------

# For all mail of a class:
POLICY = ExclusionReason("{}", CandidateVerdict.POLICY)
SET_ASIDE = ExclusionReason(
    "it is set aside, because its canaries do not arrive",
    CandidateVerdict.REFUSING,
    Obstacle.SET_ASIDE,
    at_every_node=True,
)
SUSPENDED = ExclusionReason("refuses mail of route {}", CandidateVerdict.REFUSING)

# For all mail on a link:
DOWN = ExclusionReason("{}", CandidateVerdict.EDGE_DOWN, Obstacle.NAMED_HOP_DOWN)
DRAINED = ExclusionReason("it is being drained: {}", CandidateVerdict.DRAINING, Obstacle.NAMED_HOP_DOWN)
STANDBY = ExclusionReason("{}", CandidateVerdict.STANDBY, Obstacle.NO_SLOT)

# For one message:
NOT_DUE = ExclusionReason("the next attempt is not due, and no other node can take it now", CandidateVerdict.NOT_DUE)
CARRIED_POLICY = ExclusionReason("the policy that the message carries excludes it", CandidateVerdict.POLICY)
TOO_LARGE = ExclusionReason("it takes no message above {} bytes", CandidateVerdict.POLICY, at_every_node=True)
JUST_FAILED = ExclusionReason(
    "this message failed there a moment ago", CandidateVerdict.BACKING_OFF, Obstacle.BACKING_OFF
)
SENDER_SUSPENDED = ExclusionReason("it refuses the mail of this sender", CandidateVerdict.REFUSING, at_every_node=True)
MAY_BE_SPAM = ExclusionReason(
    "the mail of this sender may have been refused as spam", CandidateVerdict.REFUSING, at_every_node=True
)
DOMAIN_REFUSED = ExclusionReason(
    "it does not get mail through to this domain", CandidateVerdict.REFUSING, at_every_node=True
)
DECLINED = ExclusionReason(
    "it does not take this message", CandidateVerdict.REFUSING, Obstacle.DECLINED, at_every_node=True
)
QUOTA = ExclusionReason("its quota has no room for the message", CandidateVerdict.NO_SLOT, at_every_node=True)
QUOTA_BY_TURNS = ExclusionReason("the nodes take turns at the last of its quota", CandidateVerdict.NO_SLOT)
QUOTA_UNCONFIRMED = ExclusionReason(
    "the other nodes must first confirm their use of its quota",
    CandidateVerdict.NO_SLOT,
    Obstacle.OVER_RATE,
    is_busy=True,
)
THROTTLED = ExclusionReason(
    "it has refused mail for its rate, and takes none for several seconds",
    CandidateVerdict.NO_SLOT,
    Obstacle.OVER_RATE,
    at_every_node=True,
)
"""This holds only for urgent mail, which may therefore use a backup host. For other mail the hop is merely busy."""
HOST_HANGS = ExclusionReason("it hangs at {}", CandidateVerdict.EDGE_DOWN, at_every_node=True)
LINK_HANGS = ExclusionReason("it hangs at {}", CandidateVerdict.EDGE_DOWN)
"""Unlike `HOST_HANGS`, this excludes only this node's own link, and leaves the paths through other nodes open."""
ALL_UNANSWERED = ExclusionReason("all its connections wait for replies that are overdue", CandidateVerdict.NO_SLOT)
TIMED_OUT = ExclusionReason("it has left this message unanswered", CandidateVerdict.BACKING_OFF, at_every_node=True)
DOMAIN_HANGS = ExclusionReason(
    "it leaves the mail for this domain unanswered", CandidateVerdict.NO_SLOT, at_every_node=True
)
AWAITS_TEST = ExclusionReason(
    "it has left such mail unanswered, and gets one such message at a time",
    CandidateVerdict.NO_SLOT,
    Obstacle.NO_SLOT,
    is_busy=True,
)
RETRY_NOT_DUE = ExclusionReason(
    "it has refused this message and others, and gets only a few of them again",
    CandidateVerdict.REFUSING,
    at_every_node=True,
)
SITE_BLOCKED = ExclusionReason("the site {}", CandidateVerdict.REFUSING, Obstacle.ADDRESS_BLOCKED)
SITE_BUSY = ExclusionReason("its MX hosts take no more connections from this node now", CandidateVerdict.NO_SLOT)
SENDER_PACED = ExclusionReason(
    "it defers most mail of this sender, and gets one such message at a time: {}",
    CandidateVerdict.NO_SLOT,
    Obstacle.NO_SLOT,
    is_busy=True,
    at_every_node=True,
)
NO_PEER_FORWARDING = ExclusionReason(
    "mail for MX hosts that throttle this node, or are not known yet, goes to no other node", CandidateVerdict.NO_GAIN
)
LEFT_TO_OTHER_CLASS = ExclusionReason(
    "it is left to another route, which would otherwise finish last",
    CandidateVerdict.OUTRANKED,
    is_busy=True,
    at_every_node=True,
)
YIELDS = ExclusionReason("it {}", CandidateVerdict.OUTRANKED, at_every_node=True)
"""Only the router's own choice heeds this, and not for late mail or a promised share (`router.choice.steering`)."""
LATE = ExclusionReason(
    "its canaries are not punctual, so it gives way to {}", CandidateVerdict.OUTRANKED, at_every_node=True
)
BLOCKLISTED = ExclusionReason(
    "it is on a blocklist, so it gives way to {}", CandidateVerdict.OUTRANKED, at_every_node=True
)

# For a moment:
AWAITS_PROBE = ExclusionReason("on trial, a probe goes first ({})", CandidateVerdict.NO_SLOT, Obstacle.NAMED_HOP_DOWN)
PEER_FULL = ExclusionReason(
    "it accepts no more: its disk, its queue or its memory is full", CandidateVerdict.NO_TRANSIT, is_busy=True
)
OVER_RATE = ExclusionReason(
    "it takes no more mail at this moment", CandidateVerdict.NO_SLOT, Obstacle.OVER_RATE, is_busy=True
)
AWAITS_OTHER_TEST = ExclusionReason(
    "it hangs, and mail that is not urgent tests it first", CandidateVerdict.NO_SLOT, Obstacle.NO_SLOT, is_busy=True
)
NO_SLOT = ExclusionReason(
    "it is busy with {} messages, the most that it gets at once",
    CandidateVerdict.NO_SLOT,
    Obstacle.NO_SLOT,
    is_busy=True,
)
LINE_FULL = ExclusionReason("its line is full", CandidateVerdict.NO_SLOT, Obstacle.NO_SLOT, is_busy=True)
TOO_NARROW = ExclusionReason(
    "its line would not get this message through sooner than another one",
    CandidateVerdict.OUTRANKED,
    Obstacle.NO_SLOT,
    is_busy=True,
)

QUOTA_REASONS = frozenset({QUOTA, QUOTA_BY_TURNS, QUOTA_UNCONFIRMED})
HANG_REASONS = frozenset({HOST_HANGS, LINK_HANGS, ALL_UNANSWERED, TIMED_OUT, DOMAIN_HANGS})
REFUSAL_REASONS = frozenset({DECLINED, SENDER_SUSPENDED, MAY_BE_SPAM, DOMAIN_REFUSED, RETRY_NOT_DUE})
DOMAIN_REASONS = frozenset({DOMAIN_REFUSED, DOMAIN_HANGS})
DELIVERABILITY_REASONS = frozenset({LATE, BLOCKLISTED})
"""The reasons of `router.choice.demotion`, which hold only while the message has a better host."""
TRANSIENT_REASONS = frozenset({JUST_FAILED, SITE_BUSY, QUOTA_BY_TURNS})
"""The reasons that end by themselves in a moment, beside those of a hop that is merely busy."""
DEMOTION_REASONS = DELIVERABILITY_REASONS | {YIELDS}
"""The reasons for which a host that works is passed over for a better one."""
ADVISORY_REASONS = REFUSAL_REASONS | {THROTTLED, SITE_BLOCKED, NO_PEER_FORWARDING, SENDER_PACED, LEFT_TO_OTHER_CLASS}
"""The reasons that steer a message to a better hop. They have no point if the message has no choice."""
ONE_AT_A_TIME = frozenset({AWAITS_TEST, SENDER_PACED})
PER_MESSAGE_REASONS = (
    REFUSAL_REASONS | ONE_AT_A_TIME | {CARRIED_POLICY, TOO_LARGE, JUST_FAILED, TIMED_OUT, DOMAIN_HANGS}
)
"""The reasons that can differ between two messages of one class and priority, which then wait in different queues."""

# -- the waivers -------------------------------------------------------------------------------------------------------

LAST_EXIT: Final = "last exit"
WAIVERS: Mapping[str, frozenset[ExclusionReason]] = {
    RoutingMode.ROUTER: frozenset(),
    # Only the class of a domain takes turns at its site, and a sink's choice is not weighed against other routes.
    RoutingMode.SINK: frozenset({SITE_BUSY, NO_PEER_FORWARDING, LEFT_TO_OTHER_CLASS}),
    RoutingMode.FALLBACK: frozenset({LEFT_TO_OTHER_CLASS}),
    # `queue move` has checked the policy of each message that it selects.
    RoutingMode.MOVE: ADVISORY_REASONS | HANG_REASONS | {POLICY},
    # The peer that gets the message judges the exits when the message is due.
    RoutingMode.HAND_OVER: ADVISORY_REASONS | QUOTA_REASONS | {SITE_BUSY},
    # A pin is how an operator overrides a block.
    RoutingMode.PIN: ADVISORY_REASONS | HANG_REASONS,
    # Any other hop could deliver a duplicate, so only what would lose it or break a limit holds it back.
    RoutingMode.IN_DOUBT: ADVISORY_REASONS
    | HANG_REASONS
    | {POLICY, SUSPENDED, JUST_FAILED, TOO_LARGE, SITE_BUSY, AWAITS_PROBE},
    RoutingMode.OBJECTION: HANG_REASONS
    | DEMOTION_REASONS
    | {DECLINED, DOMAIN_REFUSED, THROTTLED, LEFT_TO_OTHER_CLASS, SITE_BUSY},
    # In any mode, a message without another exit may try one that is only likely to fail (but see `is_strict`).
    LAST_EXIT: HANG_REASONS | {SUSPENDED, SENDER_SUSPENDED, MAY_BE_SPAM, DOMAIN_REFUSED, THROTTLED, TOO_LARGE},
}
"""The reasons that are deliberately ignored, in each routing mode and for the last exit of a message."""


# -- the question ------------------------------------------------------------------------------------------------------


def check(context: RoutingContext, link: MeasuredLink, mode: RoutingMode | None = None) -> Exclusion | None:
    """Return what keeps a message from a hop now, or None if an attempt may begin. Lasting reasons come first.

    The reasons that are waived for `mode` are ignored, in addition to those for the message's own mode.
    """
    mode = mode or context.mode
    exclusions: tuple[Exclusion | None, ...] = (
        context.view.exclusions.get(link.hop) if context.view.exclusions else None,
        find_link_exclusion(link, context.now),
        Exclusion(NOT_DUE) if context.query.peers_only and link.is_exit else None,
        *(context.exclusions.get(link.hop, ()) if context.exclusions else ()),
        Exclusion(AWAITS_PROBE, link.breaker.reason) if link.awaits_probe else None,
    )
    for exclusion in filter(None, exclusions):
        if exclusion.reason not in WAIVERS[mode]:
            return exclusion
    return _find_load_exclusion(link, context, repeat=mode is RoutingMode.IN_DOUBT)


def add_excluded_hops(context: RoutingContext, answer: NoHop) -> NoHop:
    """Add to a reason for waiting the hops that exclude this message, but maybe not others of its class.

    The scheduler queues such a message apart, so that it does not hold up mail that can use those hops.
    """
    if not context.exclusions:
        return answer
    # A quota that has no room for several recipients may still admit a message with fewer.
    reasons = PER_MESSAGE_REASONS | {QUOTA} if context.query.recipients > 1 else PER_MESSAGE_REASONS
    closed = {hop.id for hop in context.exclusions if context.is_excluded(hop, *reasons)}
    closed.update(hop.id for hop in context.list_closed_to_domain())
    return replace(answer, closed=tuple(sorted(closed.union(answer.closed))))


def holds_for_last_exit(exclusion: Exclusion) -> bool:
    """Return True if an exclusion keeps a message from an exit even if the message has no other one."""
    return exclusion.is_strict or exclusion.reason not in WAIVERS[LAST_EXIT]


# -- exclusions for all mail -------------------------------------------------------------------------------------------


def list_class_exclusions(
    destination: DestinationClass,
    forbidden: Mapping[Hop, PolicyRefusal],
    set_aside: Collection[Hop],
    suspensions: Suspensions,
) -> dict[Hop, Exclusion]:
    """Return the hops that no mail of a class may use, each with its exclusion.

    They are suspended after a streak of refusals, `forbidden` by the route's policy, or `set_aside` because their
    canaries do not arrive.
    """
    exclusions = {}
    for hop, streak in suspensions.list_excluded(destination.class_id).items():
        if hop.id in destination.exits:
            exclusions[hop] = build_suspension_exclusion(SUSPENDED, streak, f"{destination.served_as}: {streak.cause}")
    for hop, refusal in forbidden.items():
        exclusions[hop] = Exclusion(POLICY, str(refusal))
    for hop in set_aside:
        if hop.id in (*destination.exits, *destination.fallbacks):
            exclusions[hop] = Exclusion(SET_ASIDE)
    return exclusions


def build_suspension_exclusion(reason: ExclusionReason, streak: Streak, detail: str = "") -> Exclusion:
    """Return the exclusion of an exit that a streak of refusals has suspended."""
    return Exclusion(reason, detail, streak.pause.until, is_strict=streak.excludes_last_exit, streak=streak)


def find_link_exclusion(link: MeasuredLink, now: float) -> Exclusion | None:
    """Return why a link is out of service, or None if it is in service.

    A link on standby is left unused while other members use its host, or retry it after a fault.
    """
    breaker = link.breaker
    if breaker.state is UP:
        return None
    if breaker.state is HopState.DRAINING:
        return Exclusion(DRAINED, breaker.reason)
    if link.is_on_standby:
        return Exclusion(DOWN if breaker.fault else STANDBY, breaker.reason)
    if breaker.state not in FAILED:
        return None
    state = "refuses sessions" if breaker.state is HopState.REFUSING else breaker.state
    return Exclusion(DOWN, f"{state} for {now - breaker.failed_since:.1f} s ({breaker.reason})", breaker.retry_at)


def _find_load_exclusion(link: MeasuredLink, context: RoutingContext, *, repeat: bool) -> Exclusion | None:
    """Return why a link that is in service has no slot or no room for a message, or None if it has both.

    Urgent mail is also held back briefly from a hung hop, so that other mail tests it. `repeat` is True for the
    repetition of a transfer whose reply was lost.
    """
    now = context.now
    size_bytes = context.query.size_bytes
    if link in context.too_narrow:
        return Exclusion(TOO_NARROW)
    if not (repeat or link.has_room(size_bytes, now)):
        return Exclusion(LINE_FULL)
    if link.free_slots(now, size_bytes, repeat=repeat) > 0:
        return Exclusion(AWAITS_OTHER_TEST) if context.query.urgent and _awaits_other_test(link, now) else None
    if not link.headroom_permille:
        return Exclusion(PEER_FULL)
    if link.limiter is not None and not link.limiter.free_slots(now):
        return Exclusion(OVER_RATE)
    return Exclusion(NO_SLOT, str(link.open_count))


def _awaits_other_test(link: MeasuredLink, now: float) -> bool:
    """Return True if a hung hop has only just become due for a test, which ordinary mail should make first."""
    test_at = link.hangs.get_test_at(is_last_exit=True)
    free_at = max(test_at, link.limiter.next_at) if link.limiter is not None else test_at
    return link.takes_only_tests(now) and now < free_at + URGENT_YIELD_S
