"""The stop that covers a row of the console, and the verdict on an order that a node lacks."""

import pytest

from smtp_edge.admin.client.sender_orders import SILENT, find_stop, judge_order
from smtp_edge.admin.client.verdict import Extent, Remedy
from smtp_edge.control.orders import sharing
from smtpmesh.admin.v1 import admin_pb2 as pb

STOPS = ("app@x.test", "domain:spam.test", "user:eve", "client:192.0.2.0/24")


@pytest.mark.parametrize(
    ("name", "stop"),
    [
        ("App+news@x.test", "app@x.test"),
        ("user:app@x.test", "app@x.test"),
        ("sender:ann@spam.test", "domain:spam.test"),
        ("user:eve", "user:eve"),
        ("client:192.0.2.7", "client:192.0.2.0/24"),
        ("eve@x.test", ""),
        ("not a name", ""),
    ],
)
def test_a_sender_is_matched_with_its_stop_as_mail_is(name: str, stop: str) -> None:
    assert find_stop(name, STOPS) == stop


@pytest.mark.parametrize(
    ("fault", "remedy"),
    [(SILENT, Remedy.NOTHING), (sharing.REFUSES, Remedy.OPERATOR), (sharing.WILL_REFUSE, Remedy.OPERATOR)],
)
def test_a_stop_that_a_node_lacks_is_partly_done(fault: str, remedy: Remedy) -> None:
    result = pb.SenderOrderResult(name="user:eve", changed=True, missing=[f"mx2: {fault}"])
    verdict = judge_order("stop", result, dry_run=False)
    assert (verdict.extent, verdict.remedy) == (Extent.PARTLY_DONE, remedy)
    assert "still sends" in verdict.notes[0]


def test_a_stop_that_is_not_stored_is_partly_done() -> None:
    verdict = judge_order("stop", pb.SenderOrderResult(name="user:eve", changed=True, unsaved=True), dry_run=False)
    assert (verdict.extent, verdict.remedy) == (Extent.PARTLY_DONE, Remedy.NOTHING)
    assert "a restart may forget it" in verdict.notes[0]
