"""Tells refused mail that only awaits its bounce from refused mail that shows trouble.

A refusal that does not blame the message is doubted for a while (`router.refusals.table`), because a host that has a
fault gives the same replies. If the host takes other mail meanwhile, nobody has to act, and `health` has only a note.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from router.decision import Hop
from router.health.streaks import Refusal
from router.reading import About
from router.refusals.table import SOFT_BOUNCE_S
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.queue.sql.search import RefusedDelivery
from smtp_edge.core.queue.wait import Stuck

UNTESTED_S = 900.0
"""Refused mail shows trouble if its hosts have accepted nothing for this long. With less, a quiet site gets alarms."""
OVERDUE_S = 2 * SOFT_BOUNCE_S
"""Bad mail has bounced after this time, if other mail passes."""
EXAMINED_MAX = 1000
"""Most refused deliveries that are examined. These oldest ones stand for the rest."""


@dataclass(frozen=True, slots=True)
class DoubtedMail:
    """What the mail that only awaits its bounce accounts for."""

    kinds: frozenset[Stuck]
    """The kinds of stuck mail that consist of nothing else."""
    others_since: dict[str, datetime]
    """For each class whose oldest delivery is such mail, when its oldest other one was received, or else now."""


async def find_doubted_mail(context: Context) -> DoubtedMail:
    """Examine the refused mail in the queue. Raises StoreError."""
    at = context.clock()
    doubted: list[RefusedDelivery] = []
    troubled: list[RefusedDelivery] = []
    oldest: dict[str, bool] = {}
    for mail in await context.store.list_refused(EXAMINED_MAX):
        is_doubted = awaits_bounce(context, mail)
        (doubted if is_doubted else troubled).append(mail)
        oldest.setdefault(mail.class_id, is_doubted)
    others_since = {}
    for class_id in (class_id for class_id, is_doubted in oldest.items() if is_doubted):
        unrefused_at = await context.store.find_oldest_unrefused(class_id)
        times = [mail.received_at for mail in troubled if mail.class_id == class_id]
        others_since[class_id] = min([unrefused_at or at, *times])
    kinds = {mail.wait.stuck for mail in doubted} - {mail.wait.stuck for mail in troubled}
    return DoubtedMail(frozenset(kinds), others_since)


def awaits_bounce(context: Context, mail: RefusedDelivery) -> bool:
    """Return True if a refused delivery will bounce in the usual time, since a host that has refused it works.

    A refused sender is trouble in any case, because somebody must verify its address.
    """
    note = mail.wait.refusal
    if note is None or not note.reading.permanent or note.reading.about is About.SENDER:
        return False
    age_s = (context.clock() - (note.since or mail.received_at)).total_seconds()
    refusal = Refusal(message="", sender="", reading=note.reading, reply="", first_refused_at=context.now() - age_s)
    # A host that has accepted the other recipients of a message is not among those that have refused it.
    hops = map(Hop.parse, mail.wait.refusers or filter(None, [mail.last_hop]))
    return age_s < OVERDUE_S and any(_seems_to_work(context, hop, mail.class_id, refusal) for hop in hops)


def _seems_to_work(context: Context, hop: Hop, class_id: str, refusal: Refusal) -> bool:
    """Return True if a host has accepted mail at any node since it refused a delivery, or has had little time to."""
    observer = context.observer
    evidence = observer.gather_evidence(hop, class_id, refusal)
    if evidence.refuses_all or evidence.may_have_cap or observer.refuses_all(hop):
        return False
    has_accepted = (
        evidence.accepted_other_mail or observer.find_success_elsewhere(hop, class_id) > refusal.first_refused_at
    )
    return has_accepted or evidence.age_s < UNTESTED_S
