"""Which stopped nodes are missed although they have left no mail behind."""

from dataclasses import replace

import pytest

from gossip.status import MemberState
from smtp_edge.control.health.facts import HealthInputs, Member
from smtp_edge.control.health.judge import judge

STOPPED = Member("mx2", MemberState.LEFT, since_s=300)
FIRST = replace(STOPPED, name="mx2-1", machine="mx2")
SECOND = replace(STOPPED, name="mx2-2", machine="mx2")
CASES = {
    "overdue": ([STOPPED], ["mx2"]),
    "a restart": ([replace(STOPPED, since_s=299)], []),
    "drained first": ([replace(STOPPED, is_draining=True)], []),
    "revoked": ([replace(STOPPED, state=MemberState.REVOKED)], []),
    "set up anew": ([STOPPED, Member("mx2", MemberState.UP)], []),
    "all workers": ([FIRST, SECOND], ["mx2"]),
    "a removed worker": ([replace(FIRST, state=MemberState.UP), SECOND], []),
    "back to one worker": ([Member("mx2", MemberState.UP), SECOND], []),
    "a removed worker of a drained node": ([replace(FIRST, is_draining=True), SECOND], []),
}


@pytest.mark.parametrize(("others", "missed"), CASES.values(), ids=CASES)
def test_missed_nodes(others, missed):
    findings = judge(HealthInputs(name="mx1", members=[Member("mx1", MemberState.SELF), *others]))
    assert [(finding.cause, finding.subject) for finding in findings] == [("node-stopped", name) for name in missed]
