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


def list_named_rows(*targets):
    """Search for ann, whose delivery was replaced by one for `targets`, and return the status and name of each row."""
    given = pb.MailRecord(node_name="a", origin="a/1", outcomes=[outcome("expanded", "ann", named_count=1)])
    outcomes = [outcome("waiting", name, named_count=1) for name in targets]
    message = merge_records([given])[0]
    message.records.append(pb.MailRecord(node_name="a", origin="a/2", outcomes=outcomes))
    named = list_fates(message, pb.MailFilter(recipients=["ann@example.net"])).named
    return [(item.status, item.recipients[0].partition("@")[0]) for item in named]


def test_a_recipient_that_only_goes_on_as_itself_is_not_called_expanded():
    """That happens beside an alias, and in a requeue."""
    assert list_named_rows("ann") == [("waiting", "ann")]


@pytest.mark.parametrize("targets", [["bob"], ["ann", "bob"]])
def test_an_alias_is_called_expanded_also_if_it_keeps_a_copy(targets):
    assert list_named_rows(*targets) == [("expanded", "ann"), *(("waiting", name) for name in targets)]


def test_the_list_of_all_recipients_calls_only_the_alias_expanded():
    both = pb.MailOutcome(status="expanded", recipients=["ann@example.net", "sales@example.net"], recipient_count=2)
    shown = judge([both, outcome("delivered", "ann"), outcome("waiting", "bob")]).outcomes
    assert [(item.status, item.recipient_count, *item.recipients) for item in shown] == [
        ("expanded", 1, "sales@example.net"),
        ("delivered", 1, "ann@example.net"),
        ("waiting", 1, "bob@example.net"),
    ]


def test_an_expansion_is_not_delayed_by_what_followed_it():
    both = pb.MailOutcome(status="expanded", recipients=["ann@example.net", "sales@example.net"], recipient_count=2)
    outcomes = [both, outcome("passed", "ann", cause="452 full", next_hop="b")]
    assert judge(outcomes).outcomes[0].cause == ""
