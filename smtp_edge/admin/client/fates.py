"""Says what has become of the recipients of a message, for `find` and the console. This module does no I/O."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from smtp_edge.admin.client.merge import rank_status
from smtp_edge.admin.wording import join_causes
from smtp_edge.core.queue.query import Field, Status, build_condition, matches_recipient
from smtpmesh.admin.v1 import admin_pb2 as pb


@dataclass(frozen=True, slots=True)
class Fates:
    """The last that is known of each recipient of a message."""

    outcomes: Sequence[pb.MailOutcome]
    """One outcome for each group of recipients. It is `passed` if the node that has got their mail has not answered."""
    lead: pb.MailOutcome | None
    """The outcome of the recipient that was searched for, or else the one that needs most attention."""
    others: Mapping[str, int]
    """How many recipients have each status other than that of `lead`."""
    omitted: int
    """How many recipients have no outcome here, because the search has named others."""


def list_fates(message: pb.FoundMessage, wanted: pb.MailFilter) -> Fates:
    """Return the fates of a message that `wanted` has found. Its outcomes get the causes of earlier nodes."""
    reported = [outcome for record in message.records for outcome in record.outcomes]
    _inherit_cause(reported)
    outcomes = [outcome for outcome in reported if outcome.status != Status.PASSED]
    ended = {address for outcome in outcomes for address in outcome.recipients}
    answered = {"", *(record.node_name for record in message.records)}
    passed = (outcome for outcome in reported if outcome.status == Status.PASSED and outcome.next_hop not in answered)
    outcomes += [outcome for outcome in passed if ended.isdisjoint(outcome.recipients)]
    if message.status == Status.PASSED and not any(outcome.status == Status.PASSED for outcome in outcomes):
        outcomes.append(message.outcome)
    named = build_condition(Field.RECIPIENT, wanted.recipients or wanted.words)

    def rank(outcome: pb.MailOutcome) -> tuple[bool, bool, bool, int]:
        is_named = matches_recipient(named, list(outcome.recipients))
        status = outcome.status
        return status == Status.EXPANDED, not is_named, status not in wanted.statuses, rank_status(status)

    lead = min(reversed(outcomes), key=rank, default=None)
    others: Counter[str] = Counter()
    for outcome in outcomes:
        if lead is not None and outcome.status not in (lead.status, Status.EXPANDED):
            others[outcome.status] += outcome.recipient_count
    omitted = message.first.recipient_count - sum(outcome.recipient_count for outcome in outcomes)
    return Fates(outcomes, lead, others, max(0, omitted) if named else 0)


def _inherit_cause(outcomes: Sequence[pb.MailOutcome]) -> None:
    """Put the causes for which finished mail has waited at earlier nodes before those of its last node."""
    earlier: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.status == Status.PASSED:
            for address in outcome.recipients:
                earlier.setdefault(address, []).append(outcome.cause)
    for outcome in outcomes:
        if outcome.status != Status.WAITING and outcome.recipients:
            outcome.cause = join_causes([*earlier.get(outcome.recipients[0], ()), outcome.cause])
