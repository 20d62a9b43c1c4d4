"""Typed dates, the merging of several nodes' answers, and `find` and `report` against real admin servers."""

import json
import random
import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace as replace_setting
from structlog.testing import capture_logs

from router.decision import Hop, OutcomeKind
from smtp_edge.admin.client.answers import Failure, NodeAnswer, describe_missing
from smtp_edge.admin.client.cluster import Ask
from smtp_edge.admin.client.connection import AdminClient
from smtp_edge.admin.client.merge import find_delay_s, merge_records
from smtp_edge.admin.client.search import find_mail, find_submitted, find_timeline, gather_report
from smtp_edge.admin.client.times import parse_period
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.dispatch.settle.settlement import plan_settlement
from smtp_edge.core.queue.entry import NO_FACTS, Claim, DeliveryState, HistoryNote, NewEntry, Settlement
from smtp_edge.core.queue.history_events import AdoptionDetail, ExpansionDetail, NoticeDetail, RecipientsDetail
from smtp_edge.core.queue.notes import note_adoption, note_expansion, note_notice
from smtp_edge.core.queue.old_rows import read_note, read_parent_id
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.sql.writing.adoption import decode_data
from smtp_edge.core.queue.wait import Hold, Holder, Wait
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Recipient
from smtp_edge.reply import Reply
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import PEER, FakeView, Served, make_identity
from tests.unit.smtp_edge.cli.invocations import ask, show
from tests.unit.smtp_edge.core.queue.builders import build_end, build_new
from tests.unit.smtp_edge.core.queue.finding_contract import build_refused

NOW = datetime(2026, 3, 4, 12, 0, tzinfo=timezone(timedelta(hours=1)))
"""A Wednesday."""
IDS = QueueIds("finding")


@pytest.mark.parametrize(
    ("typed", "start", "length_s"),
    [
        ("2h", "2026-03-04T10:00+01:00", 0),
        ("1 day 30 min ago", "2026-03-03T11:30+01:00", 0),
        ("Yesterday", "2026-03-03T00:00+01:00", 86400),
        ("yesterday at 9pm", "2026-03-03T21:00+01:00", 3600),
        ("9:30", "2026-03-04T09:30+01:00", 60),
        ("14:30", "2026-03-03T14:30+01:00", 60),
        ("mon 12am", "2026-03-02T00:00+01:00", 3600),
        ("last wednesday", "2026-02-25T00:00+01:00", 86400),
        ("Dec 24th", "2025-12-24T00:00+01:00", 86400),
        ("1 March, 2026", "2026-03-01T00:00+01:00", 86400),
        ("2.3.", "2026-03-02T00:00+01:00", 86400),
        ("24/12/2025", "2025-12-24T00:00+01:00", 86400),
        ("2026-03-01 14:30", "2026-03-01T14:30+01:00", 60),
        ("2026-03-01T14:30:05.123Z", "2026-03-01T14:30:05Z", 1),
        ("Sun, 1 Mar 2026 14:30:05 -0500 (EST)", "2026-03-01T19:30:05Z", 1),
    ],
)
def test_dates_are_read_as_people_type_them(typed: str, start: str, length_s: int) -> None:
    period = parse_period(typed, NOW)
    assert (period.start, (period.end - period.start).total_seconds()) == (datetime.fromisoformat(start), length_s)


@pytest.mark.parametrize("typed", ["", "soon", "03/04/2026", "2026-02-30", "25:00", "13pm", "999999999w", "2 months"])
def test_a_date_that_is_not_understood_gets_examples(typed: str) -> None:
    with pytest.raises(ValueError, match="write it like 2h"):
        parse_period(typed, NOW)


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    with capture_logs():
        yield


def arrive(served: Served, *addresses: str, before: NewEntry | None = None, client: str = "", **end: Any) -> NewEntry:
    """Store a client's message, or the transfer of `before`, and settle it with `end` if that is given."""
    now = datetime.now(UTC)
    new = build_new(addresses=addresses, queue_id=IDS.new(now), received_at=now)
    origin = before.entry.global_id if before else f"{served.view.identity.node_id}/{new.entry.queue_id}"
    new = replace(new, entry=replace(new.entry, global_id=origin, trace=(PEER,) if before else ()))
    new = replace(new, entry=replace(new.entry, client=client or new.entry.client, parent_id=read_parent_id(client)))
    (claim,) = served.run(served.view.store.put(new)).claims
    if end:
        end.setdefault("notes", (HistoryNote(now, "relayed", end["hop"], end["reply"]),))
        notes = tuple(read_note(note) if note.facts is NO_FACTS else note for note in end["notes"])
        settlement = build_end(claim, **end | {"notes": notes})
        served.run(served.view.store.settle([settlement]))
        served.view.store.tally.add_settled(claim, settlement, now)
    return new


def plan_attempt(claim: Claim, host: str, replies: tuple[Reply, ...]) -> Settlement:
    """Plan the end of an attempt in which `host` has accepted at least the first recipient."""
    result = AttemptResult(OutcomeKind.ACCEPTED, replies, replies[0])
    reporting = Reporting(
        policy=RetryPolicy(first_s=10, factor=2, max_s=3600, lifetime_s=86400, delay_notice_s=0),
        reporter=Reporter(hostname="relay.test", node_id=PEER, new_queue_id=IDS.new, lifetime=timedelta(days=1)),
    )
    hop = Hop.parse(f"host:{host}")
    at = datetime.now(UTC)
    end = plan_settlement(
        claim, hop, result, may_go_on=False, notes=(), reporting=reporting, at=at, rng=random.Random(1)
    )
    assert end is not None
    return end


class TwoNodes:
    """Two admin servers, which are asked as a cluster."""

    def __init__(self, a: Served, b: Served) -> None:
        self.a, self.b, self.dead, self.asked = a, b, "", list[str]()

    def ask(self, ask: Ask, *, nodes: Collection[str] = ()) -> list[NodeAnswer]:
        answers = []
        for name in nodes or "ab":
            self.asked.append(name)
            if name == self.dead:
                answers.append(NodeAnswer(name, failure=Failure.SILENT, reason="is down"))
                continue
            with AdminClient(getattr(self, name).address, None) as client:
                answers.append(NodeAnswer(name, ask(client)))
        return answers

    def cross(self, recipient: str) -> str:
        """Let a message go from a over b to a smart host, and return its queue id at a."""
        first = arrive(self.a, recipient, hop=f"peer:{PEER}", reply="250 Ok")
        arrive(self.b, recipient, before=first, hop="host:up", reply=f"250 queued as id-of-{recipient[0]}")
        return first.entry.queue_id


@pytest.fixture
def two(served: Served, folder: Path) -> Iterator[TwoNodes]:
    view = FakeView(folder / "b", make_identity(folder / "b"))
    view.settings = replace_setting(view.settings, node=replace_setting(view.settings.node, name="relay-b"))
    other = Served(view, f"unix:{folder}/b/admin.sock")
    yield TwoNodes(served, other)
    other.close()


@pytest.mark.slow
def test_a_message_that_crossed_relays_is_listed_and_counted_once(two: TwoNodes) -> None:
    ids = [two.cross(f"{name}@example.net") for name in "abcde"]
    found, before = [], ""
    while True:
        page = find_mail(two, pb.MailFilter(recipients=["example.net"]), before, limit=2)
        found += [(message.id, message.status, message.node_name) for message in page.messages]
        if not (before := page.before):
            break
    assert found == [(queue_id, "delivered", "relay-b") for queue_id in reversed(ids)]
    (message,) = find_mail(two, pb.MailFilter(words=["id-of-c"])).messages
    assert (message.id, len(message.records)) == (ids[2], 2)
    now = datetime.now(UTC)
    report, _ = gather_report(two, now - timedelta(hours=1), now)
    assert (report.total.accepted, report.total.delivered, report.periods[0].volumes.accepted) == (5, 5, 5)
    assert (find_delay_s(report, 1.0), report.recipient_domains[0].count) == (0.1, 5)
    assert [(item.name, item.count) for item in report.providers] == [("up", 5)]


def test_a_timeline_leads_over_all_relays_and_names_a_dead_one_after_one_call(two: TwoNodes) -> None:
    queue_id = two.cross("ann@example.net")
    (message,) = find_timeline(two, queue_id).messages
    assert [(event.node_name, event.event, event.next_hop) for event in message.timeline] == [
        ("relay-a", "accepted", ""),
        ("relay-a", "passed", "relay-b"),
        ("relay-b", "received", ""),
        ("relay-b", "delivered", "up"),
    ]
    two.dead, two.asked = "b", []
    found = find_timeline(two, queue_id)
    assert (found.messages[0].status, describe_missing(found.answers)) == ("passed", {"b": "is down"})
    assert two.asked.count("b") == 1


@pytest.mark.slow
def test_a_takeover_is_one_message_whose_early_events_stay_with_the_former_owner(two: TwoNodes) -> None:
    now = datetime.now(UTC) + timedelta(seconds=1)
    attempt = HistoryNote(now, "attempt", "host:up", "451 later", "refused (about unknown: code 451)")
    new = arrive(two.a, "ann@example.net", state=DeliveryState.DEFERRED, hop="host:up", reply="451", notes=(attempt,))
    (copy,) = two.a.run(two.a.view.store.read_messages("", 1))
    later = now + timedelta(seconds=1)
    two.b.run(two.b.view.store.adopt([(copy, decode_data(copy))], note_adoption(later, AdoptionDetail("relay-a"))))
    given_up = HistoryNote(later + timedelta(seconds=1), "moved", detail="taken over by relay-b")
    two.a.run(two.a.view.store.give_up({new.entry.queue_id: 1}, given_up))
    expected = [("relay-a", "accepted"), ("relay-a", "attempt"), ("relay-b", "adopted"), ("relay-a", "moved")]
    for two.dead, count in (("", 4), ("a", 3)):
        (message,) = find_timeline(two, new.entry.queue_id).messages
        assert [(event.node_name, event.event) for event in message.timeline] == expected[:count]
        assert (message.status, message.timeline[1].reading) == ("waiting", "about unknown: code 451")
    two.dead = "b"
    (message,) = find_mail(two, pb.MailFilter()).messages
    assert (message.status, message.outcome.next_hop, message.outcome.reply) == ("passed", "", "taken over by relay-b")
    two.dead = ""
    assert not find_mail(two, pb.MailFilter(statuses=["bounced", "removed"])).messages
    records = find_mail(two, pb.MailFilter()).messages[0].records
    assert [record.node_name for record in merge_records(records[::-1])[0].records] == ["relay-a", "relay-b"]
    assert gather_report(two, now - timedelta(hours=1), later)[0].total.bounced == 0


@pytest.mark.slow
def test_a_recipient_that_ended_before_a_takeover_is_listed_once_at_the_former_owner(two: TwoNodes) -> None:
    now = datetime.now(UTC)
    new = build_new(addresses=("ann@x.test", "bob@x.test"), queue_id=IDS.new(now), received_at=now)
    new = replace(new, entry=replace(new.entry, global_id=f"{two.a.view.identity.node_id}/{new.entry.queue_id}"))
    (claim,) = two.a.run(two.a.view.store.put(new)).claims
    notes = (HistoryNote(now, "relayed", "host:up", "250 ok"),)
    end = build_end(claim, state=DeliveryState.DEFERRED, hop="host:up", reply="452 full", notes=notes)
    two.a.run(two.a.view.store.settle([replace(end, recipients=claim.delivery.recipients[1:])]))
    (copy,) = two.a.run(two.a.view.store.read_messages("", 1))
    later = now + timedelta(seconds=1)
    two.b.run(two.b.view.store.adopt([(copy, decode_data(copy))], note_adoption(later, AdoptionDetail("relay-a"))))
    two.a.run(two.a.view.store.give_up({new.entry.queue_id: 1}, HistoryNote(later, "moved", detail="taken over by b")))
    for two.dead in ("", "a"):
        (message,) = find_mail(two, pb.MailFilter()).messages
        ends = [(one.status, *one.recipients, one.node_name) for record in message.records for one in record.outcomes]
        assert sorted(end for end in ends if end[0] != "passed") == [
            ("delivered", "ann@x.test", "relay-a"),
            ("waiting", "bob@x.test", "relay-b"),
        ]


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [{"recipients": ["sales@x.test"]}, {"senders": ["a@sender.example"]}])
def test_mail_to_an_alias_has_the_fate_of_its_targets_at_any_relay(two: TwoNodes, wanted: dict[str, Any]) -> None:
    now, node_id = datetime.now(UTC), two.a.view.identity.node_id
    alias = build_new(EXPANSION, addresses=("sales@x.test",), queue_id=IDS.new(now), received_at=now)
    alias = replace(alias, entry=replace(alias.entry, global_id=f"{node_id}/{alias.entry.queue_id}", trace=()))
    (claim,) = two.a.run(two.a.view.store.put(alias)).claims
    client = f"expansion of {alias.entry.queue_id}"
    targets = arrive(two.a, "ann@y.test", client=client, hop=f"peer:{PEER}", reply="250 Ok; backlog default=0")
    arrive(two.b, "ann@y.test", before=targets, state=DeliveryState.FAILED, hop="host:up", reply="550 no", notes=())
    note = note_expansion(now, ExpansionDetail("by aliases", 1, (targets.entry.queue_id,)))
    two.a.run(two.a.view.store.settle([build_end(claim, hop="", reply="expanded to 1 recipients", notes=(note,))]))
    (message,) = find_mail(two, pb.MailFilter(**wanted), with_events=True).messages
    assert (message.id, message.status, message.mixed) == (alias.entry.queue_id, "bounced", False)
    assert (message.node_name, list(message.outcome.recipients)) == ("relay-b", ["ann@y.test"])
    assert [(event.event, event.reply) for event in message.timeline] == [
        ("accepted", ""),
        ("expanded", ""),
        ("created", ""),
        ("passed", "250 Ok"),
        ("received", ""),
    ]


def test_a_page_may_end_between_a_message_and_the_targets_of_its_alias(two: TwoNodes) -> None:
    now, node_id = datetime.now(UTC), two.a.view.identity.node_id
    new = build_new("default", addresses=("bob@x.test",), queue_id=IDS.new(now), received_at=now)
    new = replace(new, entry=replace(new.entry, global_id=f"{node_id}/{new.entry.queue_id}", trace=()))
    (claim,) = two.a.run(two.a.view.store.put(new)).claims
    targets = arrive(two.a, "ann@y.test", client=f"expansion of {new.entry.queue_id}", hop="host:up", reply="250 ok")
    note = note_expansion(now, ExpansionDetail("by aliases", 1, (targets.entry.queue_id,)))
    notes = (note, HistoryNote(now, "relayed", "host:up", "250 ok"))
    two.a.run(two.a.view.store.settle([build_end(claim, hop="host:up", reply="250 ok", notes=notes)]))
    first_page = find_mail(two, pb.MailFilter(exits=["up"]), limit=1)
    (submitted,) = find_submitted(two, [message.first for message in first_page.messages], 0)
    assert (first_page.messages[0].id, submitted.queue_id) == (targets.entry.queue_id, new.entry.queue_id)
    second_page = find_mail(two, pb.MailFilter(exits=["up"]), first_page.before)
    assert [message.id for message in second_page.messages] == [new.entry.queue_id]


@pytest.mark.parametrize(("word", "count"), [("m1@x.test", 1), ("m9@x.test", 0), ("a@sender.example", 3)])
def test_a_search_for_a_member_leaves_out_other_copies_at_a_peer(two: TwoNodes, word: str, count: int) -> None:
    members = [f"m{number}@x.test" for number in range(30)]
    post = arrive(two.a, *members)
    for member in members[:3]:
        arrive(two.b, member, before=post, hop="host:up", reply="250 ok")
    (message,) = find_mail(two, pb.MailFilter(words=[word])).messages
    assert [record.node_name for record in message.records] == ["relay-a"] + ["relay-b"] * count


def test_a_timeline_explains_partial_results_and_bounces(served: Served) -> None:
    at = datetime.now(UTC)
    notes = (
        HistoryNote(at, "relayed", "host:up", "250 ok", "accepted up[192.0.2.1]:25 0.017s ; bob@x.test: 550 unknown"),
        HistoryNote(at, "failed", "host:up", detail=str(RecipientsDetail(0, ("bob@x.test",), 0, "550 unknown"))),
        note_notice(at, NoticeDetail("10bURay217nnSOgz", ("failed",)), ["bob@x.test"]),
        note_notice(at, NoticeDetail("10bURay218nnSOgz", ("delayed",))),
    )
    arrive(served, "ann@x.test", "bob@x.test", hop="host:up", reply="250 ok", notes=notes)
    (message,) = find_mail(TwoNodes(served, served), pb.MailFilter(words=["bob@x.test"]), with_events=True).messages
    assert list(message.first.recipients) == ["bob@x.test", "ann@x.test"]
    assert [event.event for event in message.timeline] == ["accepted", "failed", "bounced"]
    (message,) = find_mail(TwoNodes(served, served), pb.MailFilter(), with_events=True).messages
    assert [(event.event, event.detail) for event in message.timeline[2:]] == [
        ("failed", "for bob@x.test: 550 unknown"),
        ("bounced", "for bob@x.test; the bounce to the sender has the id 10bURay217nnSOgz"),
        ("notified", "for ann@x.test; message 10bURay218nnSOgz tells the sender that the mail is delayed"),
    ]


def test_mail_of_a_stopped_sender_is_explained_without_the_prefix_of_its_name(served: Served) -> None:
    wait = Wait(holds=(Hold(Holder.STOP, "sender:news@x.test"),))
    reason = wait.summary
    notes = (HistoryNote(datetime.now(UTC), "held", detail=reason),)
    new = arrive(served, "ann@x.test", state=DeliveryState.HELD, hop="", reply=reason, wait=wait, notes=notes)
    for command in (["find"], ["queue"], ["why", new.entry.queue_id]):
        text = " ".join(show(served, *command, "--local").split())
        assert ("the sender news@x.test is stopped" in text, "sender:" in text) == (True, False)


@pytest.mark.slow
def test_mail_that_waits_for_a_next_hop_is_not_called_held(served: Served) -> None:
    at, reason = datetime.now(UTC), "hold: no path"
    end = {"hop": "", "reply": reason, "next_attempt_at": at + timedelta(hours=1)}
    new = arrive(
        served, "ann@x.test", state=DeliveryState.DEFERRED, notes=(HistoryNote(at, "held", "", reason),), **end
    )
    for command in (["find"], ["queue", "show", new.entry.queue_id], ["report"]):
        text = " ".join(show(served, *command, "--local").split())
        assert "no next hop can take it now" in text
        assert ("deferred" in text, "held" in text, "hold" in text) == (True, False, False)
    assert json.loads(show(served, "find", "--local", "--json"))["deliveries"][0]["reply"] == "hold: no path"

    show(served, "queue", "hold", new.entry.queue_id, "--local")
    assert "relay-a held by " in " ".join(show(served, "find", "--local").split())


def test_find_shows_the_status_of_each_recipient(served: Served) -> None:
    at = datetime.now(UTC)
    notes = (
        HistoryNote(at, "relayed", "host:up", "250 ok"),
        HistoryNote(
            at,
            "failed",
            "host:up",
            detail=str(RecipientsDetail(0, ("bob@x.test",), 0, "550 unknown", "about recipient: unknown")),
        ),
    )
    arrive(served, "ann@x.test", "bob@x.test", hop="host:up", reply="250 ok", notes=notes)

    def list_fates(*words: str) -> list[tuple[str, list[str]]]:
        shown = json.loads(ask(served, "find", "--local", "--json", *words).stdout)
        outcomes = [one for message in shown["messages"] for one in message["records"][0]["outcomes"]]
        return [(one["status"], one["recipients"]) for one in outcomes]

    both = [("bounced", ["bob@x.test"]), ("delivered", ["ann@x.test"])]
    assert list_fates() == list_fates("--status", "bounced") == both
    assert list_fates("--to", "ann@") == both[1:]
    assert list_fates("--to", "ann@", "--status", "bounced") == []


@pytest.mark.parametrize(
    ("domain", "words"),
    [("x.test", "unknown"), ("x.test", "{} is unknown"), (".".join(["d" * 55] * 4), "unknown")],
    ids=["one reply", "a reply for each", "long addresses"],
)
def test_none_of_many_bounced_recipients_is_shown_as_delivered(served: Served, domain: str, words: str) -> None:
    gone = [f"gone{number}@{domain}" for number in range(23)]
    now = datetime.now(UTC)
    new = build_new(addresses=("ann@x.test", *gone), queue_id=IDS.new(now), received_at=now)
    (claim,) = served.run(served.view.store.put(new)).claims
    replies = Reply(250, "ok"), *(Reply(550, words.format(address), "5.1.1") for address in gone)
    served.run(served.view.store.settle([plan_attempt(claim, "up", replies)]))
    for address, status in (("ann@x.test", "delivered"), (gone[0], "bounced"), (gone[-1], "bounced")):
        (message,) = json.loads(show(served, "find", "--local", "--json", "--to", address))["messages"]
        assert [outcome["status"] for outcome in message["records"][0]["outcomes"]] == [status]


def send_to_hosts(served: Served, hosts: dict[str, list[str]], *, old: str = "", age_days: int = 0) -> None:
    """Send a message through hosts that defer `late*`. The hosts in `old` get the history of an earlier release."""
    now = datetime.now(UTC)
    addresses = tuple(address for group in hosts.values() for address in group)
    new = build_new(*hosts, addresses=addresses, queue_id=IDS.new(now), received_at=now - timedelta(days=age_days))
    deliveries = tuple(replace(one, recipients=tuple(map(Recipient, hosts[one.class_id]))) for one in new.deliveries)
    for claim in served.run(served.view.store.put(replace(new, deliveries=deliveries))).claims:
        host = claim.delivery.class_id
        replies = tuple(Reply(450 if address.startswith("late") else 250, host) for address in hosts[host])
        end = plan_attempt(claim, host, replies)
        if host in old:
            end = replace(end, notes=tuple(note for note in end.notes if note.event in ("relayed", "deferred")))
        served.run(served.view.store.settle([end]))


def list_outcomes(served: Served, address: str) -> list[tuple[str, str, str]]:
    (message,) = find_mail(TwoNodes(served, served), pb.MailFilter(recipients=[address])).messages
    return [(outcome.status, outcome.next_hop, outcome.reply) for outcome in message.first.outcomes]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["m", '"a, b: c"', "m" * 230], ids=["plain", "quoted", "long"])
@pytest.mark.parametrize(("age_days", "status"), [(0, "waiting"), (6, "bounced")])
def test_partial_deferrals_leave_each_recipient_its_host(served: Served, name: str, age_days: int, status: str) -> None:
    hosts = {host: [*(f"{name}@{host}{number}.test" for number in range(12)), f"late@{host}.test"] for host in "pq"}
    send_to_hosts(served, hosts, age_days=age_days)
    assert list_outcomes(served, "q0.test") == list_outcomes(served, "q11.test") == [("delivered", "q", "250 q")]
    assert list_outcomes(served, "p11.test") == [("delivered", "p", "250 p")]
    assert list_outcomes(served, "late@q.test") == [(status, "q", "450 q")]


@pytest.mark.parametrize(
    ("second", "old", "host", "reply"),
    [("late@p.test", "pq", "", ""), ("late@p.test", "q", "q", "250 q"), ("eve@p.test", "pq", "q", "250 q")],
)
def test_an_old_history_names_only_a_certain_host(served: Served, second: str, old: str, host: str, reply: str) -> None:
    send_to_hosts(served, {"p": ["ann@p.test", second], "q": ["bob@q.test", "late@q.test"]}, old=old)
    assert list_outcomes(served, "bob@q.test") == [("delivered", host, reply)]


def test_find_keeps_the_json_rows_of_earlier_releases(served: Served) -> None:
    entry = arrive(served, "ann@x.test", hop="host:up", reply="250 ok").entry
    (row,) = json.loads(show(served, "find", "--json", "--to", "ann@x.test", "--newer", "1h"))["deliveries"]
    assert datetime.fromisoformat(row.pop("received_at")) <= entry.received_at
    assert row == {
        "node": "relay-a",
        "queue_id": entry.queue_id,
        "sender": "a@sender.example",
        "recipients": ["ann@x.test"],
        "state": "relayed",
        "next_hop": "host:up",
        "reply": "250 ok",
    }


def test_find_says_how_far_back_it_sees_and_who_did_not_answer(served: Served) -> None:
    arrive(served, "ann@x.test", hop="host:up", reply="250 ok")
    result = ask(served, "find", "--subject", "invoice")
    assert result.exit_code == 1
    assert re.match("relay-b.* could not be asked; nothing found at the other nodes\n", result.stdout)
    assert "No node keeps subjects" in result.stdout
    assert "Finished mail goes back to 20" in result.stdout
    assert "relay-b" in result.stderr


@pytest.mark.parametrize(("word", "is_hinted"), [("invoice", True), ("bob@x.test", False), ("ann", False)])
def test_a_word_that_finds_nothing_may_be_of_a_subject(served: Served, word: str, is_hinted: bool) -> None:
    arrive(served, "ann@x.test", hop="host:up", reply="250 ok")
    assert ("No node keeps subjects" in ask(served, "find", word).stdout) == is_hinted


@pytest.mark.slow
def test_a_day_among_the_words_chooses_the_period(served: Served) -> None:
    entry = arrive(served, "ann@x.test", hop="host:up", reply="250 ok").entry
    assert entry.queue_id in show(served, "find", "ann@x.test", f"{entry.received_at.astimezone():%Y-%m-%d}")
    assert ask(served, "find", "ann@x.test", "2020-01-01").exit_code == 1
    assert "name only one day" in ask(served, "find", "Today", "yesterday").stderr


@pytest.mark.parametrize(("typed", "when"), [("monday", "monday"), ("ann Dec 24", "Dec 24"), ("2h", "2h"), ("ann", "")])
def test_find_says_that_another_date_among_the_words_was_taken_as_text(served: Served, typed: str, when: str) -> None:
    assert (f"{when}' was searched for as text" in ask(served, "find", *typed.split()).stdout) == bool(when)


@pytest.mark.slow
def test_a_refusal_is_found_and_reported_as_plain_text(served: Served) -> None:
    served.view.store.finder.record_refusal(build_refused("192.0.2.7", "\x1b[2J@x.test"))
    text = show(served, "find", "192.0.2.*", "--status", "refused")
    assert "?[2J@x.test  refused" in text
    assert "\x1b" not in text
    text = show(served, "report")
    assert "refused      1 time\n" in text
    assert "\n1        550 5.1.1 Unknown\n" in text
    assert "The mail of relay-b, relay-c is missing from all figures." in text


@pytest.mark.slow
def test_the_report_has_the_mail_and_the_overflow_of_each_provider(served: Served) -> None:
    tally, new, now = served.view.store.tally, build_new(addresses=("ann@example.net",)), datetime.now(UTC)
    claim = Claim(new.entry, new.deliveries[0], 1)
    for hop, overflow in (("host:cheap", False), ("host:dear", False), ("host:dear", True)):
        tally.add_settled(claim, build_end(claim, hop=hop, overflow=overflow), now)
    tally.quarters[max(tally.quarters)].volumes["delivered"] += 1  # as an earlier release counts
    assert (
        "provider        delivered  share  overflow\n"
        "dear            2          50.0%  1\n"
        "cheap           1          25.0%  0\n"
        "(not recorded)  1          25.0%  -\n"
    ) in show(served, "report", "--top", "1")
    assert json.loads(show(served, "report", "--json"))["overflow"] == [{"name": "dear", "count": "1"}]


def test_find_lists_what_a_provider_took_since_a_time_whenever_it_arrived(served: Served) -> None:
    later = datetime.now(UTC) + timedelta(minutes=5)
    taken, failed = HistoryNote(later, "relayed", "host:B", "250 ok"), HistoryNote(later, "attempt", "host:B", "451")
    arrive(served, "early@x.test", hop="host:B", reply="250 ok")
    arrive(served, "taken@x.test", hop="host:B", reply="250 ok", notes=(taken,))
    arrive(served, "moved@x.test", hop="host:a", reply="250 ok", notes=(failed, replace(taken, hop="host:a")))

    def find(*words: str) -> list[tuple[str, int]]:
        shown = json.loads(ask(served, "find", "--local", "--json", *words).stdout)["messages"]
        return [(it["first"]["recipients"][0], round(it["outcome"]["delay_s"] / 60)) for it in shown]

    since = "--since", (later - timedelta(minutes=1)).isoformat()
    assert find("--slower", "1m") == [("taken@x.test", 5), ("moved@x.test", 5)]
    assert find("--via", "b", *since) == [("taken@x.test", 5)]
    (moved,) = find_mail(TwoNodes(served, served), pb.MailFilter(exits=["b"], failed_attempt=True)).messages
    assert moved.first.recipients == ["moved@x.test"]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["find", "report"])
def test_the_history_of_a_member_that_is_gone_is_called_missing(served: Served, command: str) -> None:
    view = served.view
    assert "The history of" not in ask(served, command).stdout
    served.run(view.store.finder.note_running(view.identity.node_id, view.list_running() | {"9" * 32: "lost"}))
    for words in ([command], [command, "--local"]):
        assert re.findall(r"The history of (\S+) from 20", ask(served, *words).stdout) == ["lost"]
    assert [gap["node"] for gap in json.loads(ask(served, command, "--json").stdout)["history_gaps"]] == ["lost"]
    assert "The history of" not in ask(served, command, "--until", "2h").stdout


@pytest.mark.slow
def test_an_operators_bounce_is_reported_and_a_removal_is_not(served: Served) -> None:
    news = [build_new(queue_id=IDS.new(datetime.now(UTC)), received_at=datetime.now(UTC)) for _ in range(2)]
    for new, order, status in zip(news, ("bounce", "remove"), ("bounced", "removed"), strict=True):
        served.run(served.view.store.put(new, claim=False))
        show(served, "queue", order, new.entry.queue_id, "--local", "--yes")
        shown = json.loads(show(served, "find", "--status", status, "--local", "--json"))
        assert [message["id"] for message in shown["messages"]] == [new.entry.queue_id]
    assert json.loads(show(served, "report", "--json"))["total"]["bounced"] == "1"


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["find", "x" * 1001], "at most 1000 characters"),
        (["find", *map(str, range(51))], "at most 50"),
        (["find", "--since", "1h", "--until", "2h"], "the period is empty"),
        (["find", "--via", "a", "--id", "10bURay217nnSOgz"], "cannot be combined"),
        (["report", "--since", "500d"], "at most 400 days"),
        (["report", "2999-01-01"], "in the future"),
        (["find", "--client", "192.0.2.0/24"], "write a network with a wildcard"),
    ],
    ids=range(7),
)
def test_input_past_a_limit_is_refused_with_the_reason(served: Served, words: list[str], reason: str) -> None:
    result = ask(served, *words, "--local")
    assert result.exit_code != 0
    assert reason in result.stderr


def test_mail_that_was_delivered_at_once_has_a_timeline_only_by_its_id(served: Served) -> None:
    entry = arrive(served, "ann@x.test", hop="host:up", reply="250 ok").entry
    assert len(ask(served, "find", "ann@x.test").stdout.splitlines()) == 4
    assert " accepted " in ask(served, "find", entry.queue_id).stdout


@pytest.mark.parametrize(("address", "ending"), [("ann", "11:00:00.000Z: 250 one"), ("bob", "11:01:00.000Z: 250 two")])
def test_why_gives_each_part_of_a_message_its_own_time(served: Served, address: str, ending: str) -> None:
    first, second = (NOW + timedelta(minutes=count) for count in range(2))
    notes = (
        HistoryNote(first, "taken", "host:up", "250 one", "ann@x.test"),
        HistoryNote(second, "relayed", "host:up", "250 two"),
    )
    arrive(served, "ann@x.test", "bob@x.test", hop="host:up", reply="250 two", notes=notes)
    assert f"relayed to smart host up at 2026-03-04T{ending}" in show(served, "why", f"{address}@x.test")


def test_status_counts_the_mail_that_waits(served: Served) -> None:
    arrive(served, "ann@x.test")
    assert "queue      1 delivery waiting at this node, the oldest for " in show(served, "status")
