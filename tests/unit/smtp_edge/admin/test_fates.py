"""What a search says has become of the recipients of a message."""

import pytest

from smtp_edge.admin.client.fates import list_fates
from smtp_edge.admin.client.merge import merge_records
from smtp_edge.admin.responses.records import narrow_recipients
from smtp_edge.core.queue.search.searched_recipients import SearchedRecipients
from smtpmesh.admin.v1 import admin_pb2 as pb


def outcome(status, name, count=1, **fields):
    return pb.MailOutcome(status=status, recipients=[f"{name}@example.net"], recipient_count=count, **fields)


def judge(outcomes, total=2, **wanted):
    record = pb.MailRecord(node_name="a", origin="a/1", recipient_count=total, outcomes=outcomes)
    wanted = pb.MailFilter(**wanted)
    recipients = [address for item in outcomes for address in item.recipients]
    named = SearchedRecipients.read(wanted.recipients, wanted.words).select(record.sender, recipients)
    narrow_recipients(record, named, count_max=10, only_named=False)  # as the node does that answers
    return list_fates(merge_records([record])[0], wanted)


@pytest.mark.parametrize(
    ("wanted", "lead", "others"),
    [
        ({"words": ["ann@example.net"]}, "delivered", {"bounced": 1}),
        ({"words": ["ANN@*"]}, "delivered", {"bounced": 1}),
        ({"statuses": ["delivered"]}, "delivered", {"bounced": 1}),
        ({"words": ["example.net"]}, "bounced", {"delivered": 1}),
        ({}, "bounced", {"delivered": 1}),
    ],
)
def test_the_fate_that_was_searched_for_leads(wanted, lead, others):
    fates = judge([outcome("bounced", "bob"), outcome("delivered", "ann")], **wanted)
    assert (fates.lead.status, fates.others, fates.omitted) == (lead, others, 0)


def test_a_recipient_at_a_silent_node_does_not_get_the_fate_of_another():
    fates = judge([outcome("bounced", "bob"), outcome("passed", "ann", next_hop="b")], words=["ann@example.net"])
    assert ([item.status for item in fates.outcomes], fates.lead.status) == (["bounced", "passed"], "passed")


def test_the_recipients_that_a_search_leaves_out_are_counted():
    assert judge([outcome("delivered", "ann")], total=30, recipients=["ann@example.net"]).omitted == 29
