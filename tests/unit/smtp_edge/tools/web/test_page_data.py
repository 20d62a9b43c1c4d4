"""From the answers of relays to the state that the console shows."""

from dataclasses import replace

import pytest

from smtp_edge.admin.client.health import NodeState
from smtp_edge.admin.client.rates import Key
from smtp_edge.admin.client.sample import Sample
from smtp_edge.admin.client.state import split_numbers
from smtp_edge.base.monitoring.causes import CRITICAL, WARNING, Cause
from smtp_edge.base.monitoring.findings import DoubtfulMail, Finding
from smtp_edge.tools.web.advice import explain_cause
from smtp_edge.tools.web.page_data import build_page
from smtpmesh.admin.v1 import admin_pb2 as pb


def node(name: str, state: str = "up", **words: object) -> pb.Node:
    return pb.Node(node_id=name * 2, name=name, state=state, **words)  # type: ignore[arg-type]


def link(origin: str, host: str, state: str = "up") -> pb.Link:
    return pb.Link(origin_name=origin, hop=f"host:{host}", state=state, latency_s=0.2, classes=["default"])


def answers(name: str, waiting: int = 0, routes: pb.GetRoutesResponse | None = None) -> NodeState:
    return NodeState(
        pb.GetStatusResponse(name=name, cluster_id="east"),
        pb.GetQueueResponse(classes=[pb.ClassBacklog(class_id="default", count=waiting, oldest_s=7)]),
        routes or pb.GetRoutesResponse(),
    )


def sample(*links: pb.Link, second: str = "up") -> Sample:
    relays = {"mx1": answers("mx1"), "mx2": answers("mx2")}
    return Sample(100.0, "mx1", [node("mx1", "this node"), node("mx2", second)], links, relays)


def exact(value):
    return {"value": value, "lacks": ()}


def test_the_totals_of_mail_omit_delivery_events() -> None:
    name = "delivery-events"
    seen = sample(link("mx1", name))
    seen.relays["mx1"].queue.classes.add(class_id=name, count=5, oldest_s=900)
    totals = build_page(seen, {Key("mx1", name, f"host:{name}", end): 4.0 for end in ("accepted", "timeout")})["totals"]
    assert totals["oldest_s"] == 0
    assert [totals[key] for key in ("waiting", "delivered_mps", "failed_mps")] == [exact(0)] * 3


def test_flows_name_relays_and_smart_hosts_and_only_what_was_accepted() -> None:
    rates = {
        Key("mx1", "default", "host:a", "accepted"): 4.0,
        Key("mx1", "default", "host:a", "timeout"): 1.0,
        Key("mx2", "default", "peer:mx1mx1", "accepted"): 2.0,
        Key("mx2", "default", "mx:example.org", "accepted"): 0.5,
        Key("mx2", "default", "mx:example.net", "accepted"): 0.5,
    }
    page = build_page(sample(link("mx1", "a"), link("mx2", "a")), rates)
    assert [(host["name"], host["mps"]) for host in page["exits"]] == [("a", exact(4)), ("MX hosts", exact(1))]
    assert (page["totals"]["delivered_mps"], page["totals"]["failed_mps"], page["findings"]) == (exact(5), exact(1), [])


def test_nothing_flows_to_a_host_that_is_down_although_the_rate_is_a_mean() -> None:
    rates = {Key("mx1", "default", "host:s", "accepted"): 5.0, Key("mx1", "default", "host:t", "accepted"): 4.0}
    page = build_page(sample(link("mx1", "s", "down"), link("mx1", "t")), rates)
    assert [(it["status"]["text"], it["mps"]) for it in page["exits"]] == [("down", exact(0)), ("in use", exact(4))]
    assert page["totals"]["delivered_mps"] == exact(4)


def test_the_exit_of_a_dead_relay_stays_on_the_map_without_mail() -> None:
    page = build_page(
        sample(link("mx2", "s"), second="unreachable"), {Key("mx2", "default", "host:s", "accepted"): 5.0}
    )
    assert page["exits"][0]["mps"] == exact(0)
    assert page["exits"][0]["status"]["text"] == "has no reachable node"
    assert (page["totals"]["hosts_in_use"], page["totals"]["hosts"]) == (0, 1)


def test_a_provider_that_has_left_with_its_node_is_shown_as_lost():
    seen = sample(link("mx1", "alpha"), second="left")
    seen.relays["mx1"].routes.routes.add(class_id="default", exits=["host:alpha", "host:beta"])
    page = build_page(seen, {})
    assert [(it["name"], it["status"]["text"]) for it in page["exits"]] == [
        ("alpha", "ready"),
        ("beta", "has no reachable node"),
    ]
    assert (page["totals"]["hosts_in_use"], page["totals"]["hosts"]) == (1, 2)


@pytest.mark.parametrize(
    ("state", "count", "lacks"), [("unreachable", 0, ("mx2",)), ("left", 5, ("mx2",)), ("left", 0, ())]
)
def test_the_queue_of_a_node_that_is_away_is_unknown(state, count, lacks):
    nodes = [node("mx1", "this node"), node("mx2", state, waiting=[pb.ClassBacklog(count=count)])]
    totals = build_page(Sample(100.0, "mx1", nodes, [], {"mx1": answers("mx1")}), {})["totals"]
    assert totals["waiting"] == totals["held"] == {"value": 0, "lacks": lacks}


def test_the_rates_of_a_node_that_cannot_be_asked_are_unknown():
    seen = replace(sample(link("mx2", "a"), second="reachable"), relays={"mx1": answers("mx1")})
    page = build_page(seen, {})
    unknown = {"value": 0, "lacks": ("mx2",)}
    assert [page["totals"]["delivered_mps"], page["totals"]["held"], page["exits"][0]["mps"]] == [unknown] * 3
    assert page["exits"][0]["status"]["text"] == "up"


def test_a_node_on_standby_does_not_make_a_dead_provider_look_usable():
    page = build_page(sample(link("mx1", "a", "standby"), link("mx2", "a", "down")), {})
    assert (page["exits"][0]["status"]["text"], page["totals"]["hosts_in_use"]) == ("down", 0)


def test_a_finding_names_its_nodes_unless_all_report_it():
    findings = [Finding(Cause.DRAINING, "x", WARNING, "", nodes=nodes) for nodes in (("mx2",), ("mx1", "mx2"))]
    assert [it["reporters"] for it in build_page(replace(sample(), findings=findings), {})["findings"]] == ["mx2", ""]


def test_the_mx_hosts_are_down_when_direct_delivery_fails() -> None:
    seen = sample()
    seen.relays["mx1"].routes.routes.add(class_id="mx:example.org").next_hops.add(hop="mx:example.org")
    finding = Finding(Cause.DIRECT_DELIVERY_FAILS, "mx", CRITICAL, "no MX host answers", nodes=("mx1",))
    page = build_page(replace(seen, findings=[finding]), {})
    assert [(it["name"], it["status"]["text"]) for it in page["exits"]] == [("MX hosts", "down")]


def test_mail_from_another_relay_does_not_count_as_mail_from_clients() -> None:
    rates = {
        Key.for_received("mx1"): 9.0,
        Key.for_received("mx2"): 5.0,
        Key("mx1", "default", "peer:mx2mx2", "accepted"): 4.0,
    }
    page = build_page(sample(), rates)
    assert [relay["clients_mps"] for relay in page["relays"]] == [9.0, 1.0]
    assert page["totals"]["failed_mps"] == exact(0)


def test_a_backlog_has_a_forecast_unless_its_route_has_no_way_out() -> None:
    seen = sample()
    seen.relays["mx1"].routes.routes.add(
        class_id="default", backlog=600, cluster_backlog=600, cluster_mps=5, awaited=["host:a"]
    )
    assert build_page(seen, {})["backlogs"][0]["text"].endswith("600 will be through in about 2 minutes")
    finding = Finding(Cause.EXIT_DOWN, "a", CRITICAL, "a is down", routes=("default",))
    assert build_page(replace(seen, findings=[finding]), {})["backlogs"] == []


def test_deferred_mail_counts_also_at_a_relay_that_cannot_be_asked() -> None:
    nodes = [node("mx1", "this node"), node("mx2", waiting=[pb.ClassBacklog(count=4, deferred=4)])]
    page = build_page(Sample(100.0, "mx1", nodes, [], {"mx1": answers("mx1", waiting=3)}), {})
    assert page["totals"]["waiting"] == exact(7)
    assert [relay["status"]["text"] for relay in page["relays"]] == ["in use", "cannot be asked"]


def test_a_host_that_answers_but_refuses_mail_is_not_shown_as_good() -> None:
    both = sample(link("mx1", "a"), link("mx2", "a"))
    both.relays["mx1"].routes.hosts.add(hop="host:a", state="refusing", reason="554 listed")
    one = build_page(both, {})
    assert one["exits"][0]["status"] == {
        "tone": "warn",
        "text": "refusing mail for some nodes",
        "detail": "mx1: 554 listed",
    }
    both.relays["mx2"].routes.hosts.add(hop="host:a", state="refusing", reason="554 listed")
    page = build_page(both, {})
    assert page["exits"][0]["status"] == {"tone": "bad", "text": "refusing mail", "detail": "554 listed"}
    assert page["totals"]["hosts_in_use"] == 0


def test_a_host_that_is_set_aside_is_marked_for_the_button_that_brings_it_back() -> None:
    both = sample(link("mx1", "a"), link("mx1", "b"))
    both.relays["mx1"].routes.hosts.add(hop="host:a", state="set-aside")
    assert [host["is_set_aside"] for host in build_page(both, {})["exits"]] == [True, False]


def test_the_use_of_a_quota_is_not_added_up_since_each_relay_reports_the_whole_cluster() -> None:
    def routes(used: int, part: int) -> pb.GetRoutesResponse:
        quota = pb.ExitLimit(hop="host:a", label="a", limit="500/day", count=500, used=used)
        rate = pb.ExitLimit(hop="host:a", label="a", limit="14/second", count=14, part=part)
        return pb.GetRoutesResponse(limits=[quota, rate])

    relays = {"mx1": answers("mx1", routes=routes(120, 10)), "mx2": answers("mx2", routes=routes(118, 4))}
    limits = build_page(replace(sample(), relays=relays), {})["limits"]
    assert [(limit["used"], limit["parts"]) for limit in limits] == [(120, {}), (None, {"mx1": 10, "mx2": 4})]


def test_names_with_numbers_stand_in_their_order() -> None:
    names = ["mx10", "mx2", "a", "mx2-1", "10.0.0.9"]
    assert sorted(names, key=split_numbers) == ["10.0.0.9", "a", "mx2", "mx2-1", "mx10"]


def test_only_a_host_that_gets_mail_is_in_use() -> None:
    page = build_page(sample(link("mx1", "a"), link("mx1", "b")), {Key("mx1", "default", "host:a", "accepted"): 0.1})
    assert [host["status"]["text"] for host in page["exits"]] == ["in use", "ready"]


def test_advice_is_a_prepared_search_and_no_shell_text() -> None:
    advice = "# Ask the provider.\n# This lists the mail:\nsmtpmesh find --via a"
    doubtful = (DoubtfulMail("a", "2026-03-01T12:00:00Z"),)
    finding = Finding(Cause.EXIT_SET_ASIDE, "a", WARNING, "a is set aside", advice, doubtful_mail=doubtful)
    (shown,) = build_page(replace(sample(), findings=[finding]), {})["findings"]
    query = {"via": "a", "status": "delivered", "since": "2026-03-01T12:00:00Z", "until": ""}
    assert shown["links"] == [{"text": "Mail that a may have lost", "view": "search", "query": query}]
    assert shown["advice"] == ["Ask the provider."]


def test_a_link_takes_the_place_of_a_command_in_brackets() -> None:
    finding = Finding(Cause.MAIL_HELD, "", WARNING, "1 held (`smtpmesh queue --state held`)")
    (shown,) = build_page(replace(sample(), findings=[finding]), {})["findings"]
    assert (shown["reason"], [link["query"] for link in shown["links"]]) == ("1 held", [{"state": "held"}])


def test_every_cause_has_its_entry_of_the_manual_as_plain_text() -> None:
    assert [cause for cause in Cause if "](" in (explain_cause(cause) or "](")] == []
    assert explain_cause("low-headroom").startswith("The node is close to being overloaded. It still accepts mail")
    assert explain_cause("of-a-later-release") == ""


def test_a_provider_has_the_newest_canary_that_any_node_knows() -> None:
    seen = sample(link("mx1", "a"), link("mx1", "b"))
    seen.relays["mx1"].status.canaries.add(host="a", sent_unix_s=10, took_s=1)
    seen.relays["mx2"].status.canaries.add(host="a", sent_unix_s=20, took_s=2)
    first, second = build_page(seen, {})["exits"]
    assert (first["canary"]["took_s"], second["canary"]) == (2, None)


@pytest.mark.parametrize(
    ("gone", "text", "count"),
    [
        (node("hq", "left"), "stopped", 2),
        (node("hq", "left", draining=True, waiting=[pb.ClassBacklog(count=1)]), "stopped", 2),
        (node("hq", "left", draining=True), "has left", 1),
        (node("mx1-2", "left", machine="mx1"), "has left", 1),
        (node("hq", "revoked"), "is revoked", 1),
    ],
)
def test_a_stopped_node_is_counted_unless_it_has_retired(gone, text, count):
    page = build_page(Sample(100.0, "mx1", [node("mx1", "this node"), gone], [], {"mx1": answers("mx1")}), {})
    (shown,) = (relay for relay in page["relays"] if relay["name"] == gone.name)
    assert (shown["status"]["text"], page["totals"]["relays"], page["totals"]["relays_in_use"]) == (text, count, 1)


def test_a_drain_is_shown_although_no_running_node_has_the_provider():
    seen = sample()
    seen.relays["mx1"].status.orders.hosts.add(host="main", order=pb.Order(at="2027-01-08T10:00:00Z", cluster=True))
    (host,) = build_page(seen, {})["exits"]
    assert (host["name"], host["status"]["text"], host["is_drained"]) == ("main", "draining", True)
