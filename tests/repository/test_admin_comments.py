"""The comments in admin.proto list every value of each state and verdict."""

import re
from pathlib import Path

import pytest

from gossip.linkstate import LinkStatus
from gossip.status import EventKind, MemberState
from router.decision import CandidateVerdict, HopState, OutcomeKind
from router.explain.reports import TierState
from smtp_edge.base.monitoring.copies_status import CopiesState
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.search.query import Status
from smtp_edge.core.queue.statistics.outage_terms import Kind

PROTO = Path(__file__).resolve().parents[2] / "proto/smtpmesh/admin/v1/admin.proto"
FIELD = re.compile(r"((?:^  //.*\n)*)^  (?:repeated )?string (\w+) = \d+;(.*(?:\n {3,}//.*)*)", re.MULTILINE)
COMMENTS = {
    f"{message}.{field}": above + beside
    for message, body in re.findall(r"(?ms)^message (\w+) \{\n(.*?)^\}", PROTO.read_text("utf-8"))
    for above, field, beside in FIELD.findall(body)
}
VALUES = {
    "AttemptCount.outcome": OutcomeKind,
    "HostCondition.state": HopState,
    "Link.state": [status.name.lower().replace("_", "-") for status in LinkStatus],
    "MailFilter.statuses": set(Status) - {Status.PASSED, Status.EXPANDED},
    "MailOutcome.status": Status,
    "NextHop.verdict": CandidateVerdict,
    "Node.state": MemberState,
    "Outage.kind": set(Kind) - {Kind.WATCHED},
    "QueuedDelivery.state": DeliveryState,
    "SecondCopies.state": CopiesState,
    "Tier.state": TierState,
    "WatchEventsResponse.kind": EventKind,
}


@pytest.mark.parametrize("field", VALUES)
def test_a_comment_lists_every_value(field):
    values = [getattr(value, "value", value) for value in VALUES[field]]
    assert [value for value in values if not re.search(rf"(?<![\w-]){value}(?![\w-])", COMMENTS[field])] == []


def test_every_other_state_or_verdict_refers_to_such_a_list():
    fields = [name for name in COMMENTS if re.search(r"\.(states?|status(es)?|verdict|kinds?|outcome)$", name)]
    reference = re.compile(rf"as in ({'|'.join(name.partition('.')[0] for name in fields)})\b")
    assert [name for name in fields if name not in VALUES and not reference.search(COMMENTS[name])] == []
