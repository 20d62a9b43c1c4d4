"""Keeps a delay warning from competing with the mail that it warns of.

A warning that has to wait arrives too late to help, and then takes turns and quota from the delayed mail. So it is
written only if it can leave now, which is asked again at each retry of its message.
"""

from router.policy import Submission
from router.reading import ABOUT_A_LIMIT, About, Reading
from router.waiting import WaitReason
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.originator import group
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.classify import UNROUTABLE
from smtp_edge.envelope import Envelope, MailData, Recipient


def may_warn(context: Context, waiting: WaitingDelivery, cause: WaitReason | Reading | None) -> bool:
    """Return True if a warning to the sender of a delivery could leave now. `cause` is why the delivery waits.

    If a sink has yet to decide where the warning goes, the answer is True. `plan_parking` drops it if it has to wait.
    """
    configuration = context.configuration
    sender = waiting.claim.entry.envelope.sender
    has_route_sinks = configuration.sinks.mesh is None
    if has_route_sinks or not sender:
        return True
    envelope = Envelope("", (Recipient(sender),))
    data = MailData(0, inline=b"")
    (class_id,) = group(configuration.classifier, configuration.sinks, envelope, data, Submission(""), is_report=True)
    if class_id == EXPANSION or class_id.startswith(UNROUTABLE):
        return True
    return context.routing.can_send_delay_notice(class_id, waiting, is_at_limit=_is_limit(cause))


def _is_limit(cause: WaitReason | Reading | None) -> bool:
    """Return True if mail waits for what other mail would use up: a quota, a rate or connections."""
    if isinstance(cause, Reading):
        return cause.about in ABOUT_A_LIMIT or (cause.about is About.ACCOUNT and not cause.denies_relaying)
    return cause is not None and (cause is WaitReason.OVER_QUOTA or cause.awaits_turn)
