"""Decides whether mail that the operator moves to another node would keep its route there.

A node finds the route of each message again, and it does not learn who had logged in to submit it. Mail of a route
for certain users would therefore leave through the exits of another route, which may be somebody else's account.
"""

from dataclasses import replace

from router.class_ids import split_class_id
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim


def keeps_route(classifier: Classifier, same_routes: bool, claim: Claim) -> bool:
    """Return True if another node would give a delivery the route that it has here.

    `same_routes` says whether that node has the routes of this one. If not, it is trusted with the mail of routes for
    whole domains, but not with that of routes which depend on sender, user or recipient.
    """
    binding = claim.delivery.wait.binding
    if binding is not None and binding.awaits and claim.entry.user:  # the sinks have yet to judge its login
        return False
    entry = replace(claim.entry, written_by=replace(claim.entry.written_by, user=""))
    route = split_class_id(claim.delivery.class_id)[0]
    parts = classifier.regroup(replace(claim, entry=entry)).groups
    if any(split_class_id(part.class_id)[0] != route for part in parts):
        return False
    table = classifier.table
    submission = claim.entry.submission
    rules = (table.find_rule(item.domain, submission, item.address) for item in claim.delivery.recipients)
    return same_routes or not any(rule is not None and rule.conditional for rule in rules)
