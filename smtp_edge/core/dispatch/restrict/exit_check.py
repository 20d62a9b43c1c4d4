"""The last check of a delivery's restriction, just before a transaction, a call of an API or a transfer begins.

It does not trust whoever has chosen the hop. A chooser that forgets a rule therefore delays mail, which `health` shows,
and leaks none. The SMTP client adds the check of an MX host's TLS (`DeliveryJob.tls_min`), and second copies ask the
same `RoutePolicy.refuse_relay` about their keeper. This module does no I/O.
"""

from router.decision import PEER, Hop
from router.policy import ANY_WAY
from router.value import replace
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery


def find_breach(context: Context, waiting: WaitingDelivery, hop: Hop) -> str:
    """Return the rule that a delivery would break at a hop, in words, or an empty string if it may use the hop."""
    delivery = waiting.claim.delivery
    policy = delivery.policy
    binding = delivery.wait.binding
    if policy is ANY_WAY and binding is None:  # nearly always
        return ""
    if hop.kind is PEER:  # the binding goes with the transfer
        return str(policy.refuse_relay(context.routing.find_tags(hop.name)) or "")
    terms = context.routing.find_terms(hop)
    if refusal := replace(policy, above_bytes=0).refuse_exit(terms):
        return str(refusal)
    if binding is None or binding.allows(hop.id, terms.address):
        return ""
    # A sink that names a peer among its hops binds the mail to none of them.
    is_named_with_peer = hop in waiting.named and any(named.kind is PEER for named in waiting.named)
    return "" if is_named_with_peer and hop.id not in binding.avoided else "it is not among the hosts of this mail"
