"""People are not shown the terms and tables that only programs need."""

from smtp_edge.admin.responses.convert import word_attempt
from smtp_edge.admin.wording import reword_found, reword_routing
from smtp_edge.cli.watch.routing import show_routes
from smtp_edge.cli.watch.what_if import show_what_if
from smtp_edge.core.queue.entry import EPOCH_AT, HistoryNote, NoteFacts
from smtpmesh.admin.v1 import admin_pb2 as pb


def test_a_refusal_in_unknown_words_is_described():
    words = word_attempt(HistoryNote(EPOCH_AT, "attempt", detail="a:25", facts=NoteFacts(outcome="message-refused")))
    message = pb.FoundMessage(timeline=[pb.MailEvent(event="attempt", reading="about unknown: code 451", words=words)])
    reword_found(message)
    (event,) = message.timeline
    assert (event.reading, event.detail) == ("the reply names no known cause", "the message was refused, a:25")


def test_a_peers_reply_is_shown_without_its_credit():
    assert reword_routing("250 Ok; backlog default=0 room=1,0,42") == "250 Ok"


def test_the_table_of_large_messages_is_shown_only_if_it_matters():
    table = pb.GetRoutesResponse(routes=[pb.RouteEntry(class_id=name) for name in ("default", "default>41943040")])
    assert "over 40 MiB" not in show_routes(table)
    assert "over 40 MiB" in show_routes(table, wide=True)
    table.routes[1].backlog = 1
    assert "over 40 MiB" in show_routes(table)


def test_a_forecast_leaves_out_large_messages_that_nobody_sends():
    classes = [pb.ClassForecast(class_id=name) for name in ("default", "default>41943040")]
    assert "over 40 MiB" not in show_what_if(pb.WhatIfResponse(classes=classes))
    assert "over 40 MiB" in show_what_if(pb.WhatIfResponse(classes=classes[1:]))
