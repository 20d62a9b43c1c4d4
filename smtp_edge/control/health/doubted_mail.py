"""Tells waiting mail that is itself at fault from waiting mail that shows trouble.

A refusal that does not blame the message is doubted for a while (`router.refusals.table`), because a host that has a
fault gives the same replies. If the host takes other mail meanwhile, nobody has to act, and `health` has only a note.
The same holds for mail that a working host defers because of its recipient, such as a full mailbox.
"""

from collections.abc import Collection
from dataclasses import dataclass

from router.decision import Hop
from router.health.streaks import Refusal
from router.reading import About, Reading
from router.refusals.table import SOFT_BOUNCE_S
from smtp_edge.core.dispatch.context import Context, OtherMail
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
    others_since: dict[str, OtherMail]
    """For each class with refused mail or deferred recipients, when its oldest other mail came, or else now."""


async def find_doubted_mail(context: Context, kinds: Collection[Stuck]) -> DoubtedMail:
    """Examine the refused mail in a queue that has these kinds of stuck mail. Raises StoreError."""
    at = context.clock()
    doubted: list[RefusedDelivery] = []
    troubled: list[RefusedDelivery] = []
    has_refused = Stuck.REFUSED in kinds or Stuck.EXITS_REFUSE in kinds
    for mail in await context.store.list_refused(EXAMINED_MAX) if has_refused else ():
        (doubted if awaits_bounce(context, mail) else troubled).append(mail)
    class_ids = {mail.class_id for mail in (*doubted, *troubled)}
    if Stuck.RECIPIENT_DEFERRED in kinds:
        class_ids.update(await context.store.list_classes_with_deferred_recipients(EXAMINED_MAX))
    others_since = {}
    for class_id in sorted(class_ids):
        unrefused_at = await context.store.find_oldest_unrefused(class_id) or at
        times = [mail.received_at for mail in troubled if mail.class_id == class_id]
        others_since[class_id] = OtherMail(min([unrefused_at, *times]), unrefused_at)
    harmless = {mail.wait.stuck for mail in doubted} - {mail.wait.stuck for mail in troubled}
    return DoubtedMail(frozenset(harmless), others_since)


def awaits_bounce(context: Context, mail: RefusedDelivery) -> bool:
    """Return True if a refused delivery will bounce in the usual time, since a host that has refused it works."""
    note = mail.wait.refusal
    if note is None or not note.reading.permanent or _needs_operator(note.reading):
        return False
    age_s = (context.clock() - (note.since or mail.received_at)).total_seconds()
    refusal = Refusal("", mail.sender, note.reading, reply="", first_refused_at=context.now() - age_s)
    # A host that has accepted the other recipients of a message is not among those that have refused it.
    hops = map(Hop.parse, mail.wait.refusers or filter(None, [mail.last_hop]))
    return age_s < OVERDUE_S and any(_seems_to_work(context, hop, mail.class_id, refusal) for hop in hops)


def _needs_operator(reading: Reading) -> bool:
    """Return True if a reply blames the sender or the account, in words that a mistyped address does not get."""
    return reading.about is About.SENDER or (reading.about is About.ACCOUNT and not reading.may_mean_typo)


def _seems_to_work(context: Context, hop: Hop, class_id: str, refusal: Refusal) -> bool:
    """Return True if a host has accepted mail at any node since it refused a delivery, or has had little time to."""
    routing = context.routing
    evidence = routing.gather_evidence(hop, class_id, refusal)
    if evidence.shows_trouble or evidence.may_have_cap or routing.refuses_all(hop):
        return False
    has_accepted = (
        evidence.accepted_other_mail or routing.find_success_elsewhere(hop, class_id) > refusal.first_refused_at
    )
    return has_accepted or evidence.age_s < UNTESTED_S
