"""Finds out how much mail is left on the nodes that are gone.

Gossip has only what a node advertised last. Since then, the node may have sent that mail, and other nodes may have
taken over all of it or a part.
"""

from dataclasses import replace

from gossip.linkstate import WaitingMail
from gossip.status import MemberState, MemberStatus
from router.policy import RoutePolicy
from smtp_edge.core.queue.classify import choose_policy
from smtp_edge.node.parts import Parts
from smtp_edge.node.takeovers import find_by_queue


def list_members(node: Parts) -> list[MemberStatus]:
    """Return the members of the cluster, each with the mail that is left in its queue as far as this node knows."""
    find_left = _find_in_database if node.settings.queue.store else _find_uncopied
    return [
        member if member.state is MemberState.SELF else replace(member, waiting=find_left(node, member))
        for member in node.gossip.members()
    ]


def _find_in_database(node: Parts, member: MemberStatus) -> tuple[WaitingMail, ...]:
    """Return the mail of a dead member as the shared database has it, and that of other members as advertised."""
    left = find_by_queue(node.store.find_left_mail(), member.name, member.machine)
    return member.waiting if left is None else left


def _find_uncopied(node: Parts, member: MemberStatus) -> tuple[WaitingMail, ...]:
    """Return the advertised mail of a member that is still there after a takeover of its second copies, if any."""
    heirs = node.find_heirs().get(member.name)
    if heirs is None or not member.waiting:
        return member.waiting
    # A node that stops cleanly advertises an exact count. If its keeper found nothing, that mail had no copy.
    if member.state is MemberState.LEFT and not any(heirs.values()):
        return member.waiting
    tags = {record.info.name: record.info.tags for record in node.gossip.snapshot().nodes}

    def allows_heir(policy: RoutePolicy) -> bool:
        # The tags of a keeper that has been removed are unknown. Owners choose keepers that their routes allow.
        return any(policy.refuse_relay(tags.get(heir, policy.require_tags)) is None for heir in heirs)

    def had_copy(mail: WaitingMail) -> bool:
        if mail.class_id:
            return allows_heir(choose_policy(node.table.find_class(mail.class_id)))
        # This entry is a sum, such as that of the held mail, and can contain mail of any route.
        is_all_taken = sum(heirs.values()) >= sum(item.count for item in member.waiting)
        return is_all_taken or all(allows_heir(rule.policy) for rule in node.table.rules)

    return tuple(mail for mail in member.waiting if not had_copy(mail))
