"""What the console says about the recipients of a message, and about the nodes that it lacks."""

from smtp_edge.admin.client.merge import merge_records
from smtp_edge.tools.web.nodes import parse_missing
from smtp_edge.tools.web.queries import _convert_found, _count_unlisted
from smtpmesh.admin.v1 import admin_pb2 as pb


def build_outcome(status, address, count=1, **fields):
    return pb.MailOutcome(status=status, recipients=[address], recipient_count=count, **fields)


def test_an_alias_that_keeps_a_copy_has_the_fate_of_that_copy():
    dave = "dave@example.org"
    alias = pb.MailRecord(queue_id="1", origin="a/1", recipient_count=1, outcomes=[build_outcome("expanded", dave)])
    fates = [build_outcome("delivered", dave), build_outcome("bounced", "carol@example.net")]
    targets = pb.MailRecord(queue_id="2", origin="a/2", client="expansion of 1", outcomes=fates)
    alias.outcomes[0].named_count = 1  # a node of 0.14.0 does not name the targets
    shown = _convert_found(merge_records([alias, targets])[0], pb.MailFilter(words=[dave]))
    assert (shown["lead"]["recipients"], shown["lead"]["status"]) == ([dave], "delivered")
    assert shown["others"] == [{"status": "bounced", "count": 1}]


def test_a_page_counts_the_waiting_recipients_that_it_does_not_list():
    waiting = build_outcome("waiting", "ann@example.org", 100, named_count=60)
    record = pb.MailRecord(outcomes=[waiting, build_outcome("delivered", "bob@example.org", named_count=1)])
    why = pb.WhyResponse(deliveries=[pb.DeliveryReason(delivery=pb.QueuedDelivery(recipient_count=20))])
    assert _count_unlisted(record, why, ["ann@example.org"]) == 40
    assert _count_unlisted(record, why, []) == 80


def test_nodes_that_are_missing_for_one_reason_are_listed_apart():
    assert parse_missing(["mx2, mx3: silent"]) == [{"name": name, "reason": "silent"} for name in ("mx2", "mx3")]
