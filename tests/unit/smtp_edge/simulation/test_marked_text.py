"""Follows a marked subject and text through chains of ways. The mark must never show where its rule forbids it.

`test_rules_and_ways.py` crosses each rule with one way. This test looks for the holes where two ways meet.
"""

import pytest

from smtp_edge.core.queue.derive import is_report
from tests.long_form import FULL
from tests.unit.smtp_edge.simulation.marked_text import MAKINGS, RULES, Chain, draw_chain, name_mark, play
from tests.unit.smtp_edge.simulation.rules_and_ways import is_from

pytestmark = pytest.mark.slow

CHAINS = [
    Chain("joint bounce", ("rename", "restart")),
    Chain("list", ("requeue", "takeover", "restart")),
    Chain("as it is", ("import", "requeue", "restart")),
    Chain("alias", ("rename", "move")),
    *map(draw_chain, range(50 if FULL else 0)),
]


@pytest.mark.parametrize("chain", CHAINS, ids=str)
def test_no_mark_escapes_and_no_mail_is_stuck(chain):
    run, disk_of_b = play(chain)
    is_bounced = "bounce" in chain.making
    escaped = {rule for rule in RULES for host, claim in run.arrivals if host == "open" and shows(rule, claim)}
    escaped.discard("transit")  # it forbids the node `b`, and no host
    if is_bounced:
        escaped.discard("hosts")  # a route's list of hosts is no rule for the bounce
    if "import" not in chain.steps and name_mark("transit") in disk_of_b:
        escaped.add("transit")
    assert escaped == set()
    assert [(claim.entry.written_by.sender, claim.delivery.wait.summary) for claim in run.waiting] == []
    for rule in RULES:
        arrived = [claim for _, claim in run.arrivals if is_from(rule, claim)]
        assert 1 <= len(arrived) <= len(MAKINGS[chain.making]), rule
        assert all(is_report(claim.entry) if is_bounced else shows(rule, claim) for claim in arrived), rule


def shows(rule, claim):
    return name_mark(rule) in claim.entry.data.inline
