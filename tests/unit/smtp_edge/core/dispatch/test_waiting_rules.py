"""Small rules about mail that has failed: when it may return or be sent again, and when it stands still."""

import math
from types import SimpleNamespace

import pytest

from router.decision import Hop
from router.policy import RouteRule, RouteTable
from router.waiting import WaitReason
from smtp_edge.core.dispatch.class_queues import UNKNOWN_NEED
from smtp_edge.core.dispatch.refusals import may_return
from smtp_edge.core.dispatch.resending import Resending
from smtp_edge.core.dispatch.standstills import Standstills
from smtp_edge.core.dispatch.subqueues import Subqueue
from smtp_edge.core.queue.wait import Wait
from smtp_edge.envelope import Recipient
from smtp_edge.sinks.engine.blocked import Blocked
from tests.unit.smtp_edge.core.queue.builders import build_new


def test_refused_mail_makes_fewer_than_twenty_transfers_in_five_days():
    assert [count for count in range(100) if may_return(5 * 86400, count)] == list(range(1, 17))


@pytest.mark.parametrize(("domains", "wait_s"), [(["codes.test"], 10), (["codes.test", "other.test"], math.inf)])
def test_caught_mail_is_sent_again_only_if_the_routes_of_all_its_recipients_allow_it(domains, wait_s):
    rules = [RouteRule("codes", ("codes.test",), ("a",), resend_after_s=10), RouteRule("default", ("*",), ("a",))]
    recipients = [Recipient(f"ann@{domain}") for domain in domains]
    delivery = SimpleNamespace(in_doubt_hop="", class_id="default", recipients=recipients)
    claim = SimpleNamespace(entry=build_new().entry, delivery=delivery)
    assert Resending(RouteTable(rules), "mx1").find_wait_s(claim, Hop.parse("host:a")) == wait_s


def test_only_the_mail_that_has_stood_still_ends_its_standstill():
    standstills = Standstills()
    standstills.note_parked("default", Subqueue(UNKNOWN_NEED, Blocked("no path", cause=WaitReason.NO_PATH), 5.0), 60.0)
    standstills.note_start(SimpleNamespace(class_id="default", wait=Wait()))
    assert standstills.find_longest("default", []).since == 5.0
    standstills.note_start(SimpleNamespace(class_id="default", wait=Wait(WaitReason.NO_PATH)))
    assert standstills.find_longest("default", []) is None
