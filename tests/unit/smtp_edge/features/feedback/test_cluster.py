"""Feedback in simulated clusters: the real nodes, with their journals, their calls and their routers."""

import pytest
from msgspec.structs import replace

from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.feedback import inbox, journal, suppression
from smtp_edge.features.feedback.report import FeedbackReport, Fit
from smtp_edge.simulation import HostReply, Mesh
from tests.long_form import for_release
from tests.support.parts.samples import ANN, BLOCKED, NO_USER

APP = "app@example.org"
PEOPLE = [f"user{number}@big.test" for number in range(12)]
VAGUE = FeedbackReport(Later.BOUNCED, ANN, "only", NO_USER, is_hard=True, provider_id="unknown", has_private_id=True)
"""A bounce that names no message."""


def build(mesh: Mesh, relays: str = "abc", **keys) -> None:
    mesh.feedback(**keys)
    mesh.host("first", reply_delay_s=0.05)
    mesh.host("second", reply_delay_s=0.05)
    for name in relays:
        mesh.relay(name, exits=["first", "second"])


def send_to_big(mesh: Mesh, seconds: int) -> None:
    """Send three messages a second to different people at one domain, and one to another."""
    for number in range(3 * seconds):
        mesh.send("abc"[number % 3], [f"user{number}@big.test"], at=number / 3, sender=APP)
    mesh.load("a", 1, until=seconds, sender=APP)


def count_volumes(mesh: Mesh, name: str) -> int:
    quarters = (quarter for relay in mesh.relays.values() for quarter in relay.node.store.tally.quarters.values())
    return sum(quarter.summarise().further.get("volumes", {}).get(name, 0) for quarter in quarters)


def list_suppressing(mesh: Mesh, address: str = ANN) -> str:
    now_s = mesh.relays["a"].wall().timestamp()
    running = {name: relay.node.feedback.running for name, relay in mesh.relays.items()}
    return "".join(name for name, feedback in running.items() if feedback.suppression.has(address, now_s))


def post(mesh: Mesh, relay: str, report: FeedbackReport) -> None:
    mesh.relays[relay].order(lambda node: node.feedback.store([report]))


@pytest.mark.release
@pytest.mark.slow
def test_a_blocked_provider_loses_only_that_domain_and_returns():
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh)
        send_to_big(mesh, 200)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", at=0)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", share=0, at=80)
        mesh.run(80)
        assert sum(at > 30 for at in mesh.ledger.bounced_later) < 0.05 * 150
        assert [(finding.cause, finding.nodes) for finding in mesh.health()] == [("exit-blocked", ("a", "b", "c"))]
        assert mesh.shares(since=30)["first"] > 0.08
        mesh.run(120)
        assert list(mesh.health()) == []
        assert count_volumes(mesh, "bounced_later") == mesh.bounced_later


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "reply"), [(["first", "second"], BLOCKED), *for_release((["first"], "550 5.7.1 This is spam"))]
)
def test_mail_stays_where_it_is_if_all_are_blocked_or_the_content_is_blamed(hosts, reply):
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh)
        send_to_big(mesh, 50)
        for host in hosts:
            mesh.bounce_later(host, reply, recipient="*@big.test", at=0)
        mesh.run(51)
        assert mesh.queued == 0
        assert min(mesh.shares(since=35).values()) > 0.3


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refuses", "dies"])
def test_mail_waits_out_a_short_fault_of_the_provider_that_is_not_blocked(fault):
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, "a")
        for number in range(80):
            mesh.send("a", [f"user{number}@big.test"], at=number / 2, sender=APP)
        mesh.bounce_later("first", BLOCKED, recipient="*@big.test", at=0)
        if fault == "refuses":
            mesh.answer("second", HostReply("451 4.3.0 local error"), at=20)
            mesh.answer("second", at=26)
        else:
            mesh.kill("second", at=20)
            mesh.restart("second", at=26)
        mesh.run(70)
        assert mesh.queued == 0
        assert sum(at > 24 for at in mesh.ledger.bounced_later) <= 1, "only a test may be lost"


@pytest.mark.slow
def test_a_report_outlasts_a_kill_and_waits_for_the_node_that_has_the_message():
    with Mesh(seed=1, sample_s=0) as mesh:
        build(mesh, "ab")
        for host in ("first", "second"):
            mesh.bounce_later(host, NO_USER, recipient=ANN, delay_s=10, at=0)
        mesh.send("a", [ANN], at=1, sender=APP)
        mesh.kill("a", at=8)
        mesh.kill("b", at=11.5)
        mesh.restart("b", at=12)
        mesh.restart("a", at=20)
        mesh.run(35)
        assert (list_suppressing(mesh), count_volumes(mesh, "bounced_later")) == ("ab", 1)
        mesh.send("b", [ANN, "bob@example.net"], sender=APP)
        mesh.run(3)
        assert (mesh.bounced_later, mesh.bounced, mesh.delivered, mesh.queued) == (1, 1, 2, 0)


def build_single(mesh: Mesh, relays: str, **keys) -> None:
    mesh.feedback(**keys)
    mesh.host("only")
    for name in relays:
        mesh.relay(name, exits=["only"])


def count_reports(mesh: Mesh, result: str) -> int:
    return sum(relay.node.counters.reports["only", result] for relay in mesh.relays.values())


def suppress(mesh: Mesh, relay: str, addresses: list[str]) -> None:
    mesh.relays[relay].order(lambda node: node.feedback.running.stored_list.suppress(addresses, "root", "", 0))


@pytest.mark.slow
@pytest.mark.parametrize(("senders", "result"), [("b", "matched"), ("aa", "ambiguous"), ("ab", "ambiguous")])
def test_a_bounce_that_fits_two_messages_counts_only_for_the_address(senders, result):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "ab")
        for at, name in enumerate(senders):
            mesh.send(name, [ANN], at=at, sender=APP)
        mesh.run(3)
        for wrong in (replace(VAGUE, has_private_id=False), replace(VAGUE, exit="x"), replace(VAGUE, recipient=APP)):
            post(mesh, "a", wrong)
        for name in "ab":
            post(mesh, name, replace(VAGUE, provider_id="private"))
        mesh.run(20)
        assert (count_reports(mesh, result), count_volumes(mesh, "bounced_later")) == (1, 1)
        assert list_suppressing(mesh) == "ab"
        query = "SELECT count(*) FROM note WHERE event = 'bounced-later'"
        notes_count = sum(relay.disk.open_queue().execute(query).fetchone()[0] for relay in mesh.relays.values())
        assert notes_count == (result == "matched")


@pytest.mark.slow
@pytest.mark.parametrize("senders", ["aa", "ab"])
def test_a_message_id_that_was_used_twice_names_neither_message(monkeypatch, senders):
    monkeypatch.setattr(FeedbackReport, "fit", lambda *_: Fit.NAMED)  # simulated clients cannot choose a Message-ID
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "ab")
        for at, name in enumerate(senders):
            mesh.send(name, [ANN], at=at, sender=APP)
        mesh.run(3)
        post(mesh, "a", VAGUE)
        mesh.run(5)
        assert (count_reports(mesh, "matched"), count_reports(mesh, "ambiguous"), list_suppressing(mesh)) == (
            0,
            1,
            "ab",
        )


@pytest.mark.slow
@pytest.mark.parametrize(("complaint_id", "suppressing"), [("", "a"), ("1", "")])
def test_a_complaint_suppresses_only_a_known_author(complaint_id, suppressing):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a", suppress_complaints=True)
        mesh.send("a", [ANN, "bob@example.net"], sender=APP)
        mesh.run(2)
        post(mesh, "a", replace(VAGUE, kind=Later.COMPLAINED, complaint_id=complaint_id))
        mesh.run(15)
        assert (count_volumes(mesh, "complaints"), list_suppressing(mesh)) == (1, suppressing)


@pytest.mark.parametrize("kind", [Later.COMPLAINED, Later.BOUNCED])
def test_a_report_by_mail_is_counted_and_suppresses_nobody(kind):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a", suppress_complaints=True)
        mesh.send("a", [ANN], sender=APP)
        mesh.run(2)
        (offer,) = mesh._audit.rules.offers["a-1"]
        queue_id = offer.reply.text.rpartition(" ")[2]
        post(mesh, "a", FeedbackReport(kind, ANN, words=NO_USER, is_hard=True, queue_id=queue_id))
        mesh.run(15)
        assert (mesh.relays["a"].node.counters.reports["", "matched"], list_suppressing(mesh)) == (1, "")


@pytest.mark.slow
def test_unmatched_reports_give_way_and_are_named_until_one_matches(monkeypatch):
    monkeypatch.setitem(inbox.WAITING_MAX, True, 7)
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.run(1)
        reports = [replace(VAGUE, exit="rare"), *(replace(VAGUE, recipient=address) for address in PEOPLE)]
        for report in reports:
            post(mesh, "a", report)
        mesh.run(35)
        relay = mesh.relays["a"]
        waiting = relay.node.feedback.running.inbox
        assert [fact.key for fact in waiting.list_facts()] == [report.key for report in reports[:1] + reports[-6:]]
        assert [item.subject for item in waiting.list_findings(["only", "rare"], relay.wall().timestamp())] == ["only"]
        mesh.bounce_later("only", NO_USER, recipient=ANN, delay_s=1)
        mesh.send("a", [ANN], sender=APP)
        mesh.run(5)
        assert (list_suppressing(mesh), list(waiting.list_findings(["only"], relay.wall().timestamp()))) == ("a", [])


@pytest.mark.slow
@pytest.mark.parametrize("restarts", ["", "abc"])
def test_an_outage_is_noticed_although_each_node_sees_only_four_addresses(restarts):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "abc")
        for number, address in enumerate(PEOPLE):
            mesh.send("abc"[number % 3], [address], at=2, sender=APP)
            mesh.send("bca"[number % 3], [address], at=20, sender=APP)
        for name in restarts:
            mesh.kill(name, at=8)
            mesh.restart(name, at=9)
        mesh.bounce_later("only", NO_USER, delay_s=2, at=15)
        mesh.run(40)
        assert mesh.bounced_later == 12
        assert [list_suppressing(mesh, address) for address in PEOPLE] == [""] * 12
        assert ("domain-outage", "big.test") in [(finding.cause, finding.subject) for finding in mesh.health()]


@pytest.mark.slow
@pytest.mark.parametrize(("priority", "dies", "bounced"), [("normal", "", 1), ("high", "", 0), ("normal", "a", 0)])
def test_a_returning_node_catches_up_unless_mail_is_urgent_or_nobody_answers(priority, dies, bounced):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "ab")
        mesh.route("all", priority=priority)
        mesh.kill("b", at=8)
        mesh.run(9)
        suppress(mesh, "a", [ANN])
        for name in dies:
            mesh.kill(name, at=9.5)
        mesh.restart("b", at=10)
        mesh.send("b", [ANN], at=10.1, sender=APP)
        mesh.run(6)
        assert (mesh.accepted, mesh.bounced, mesh.queued) == (1, bounced, 0)


@pytest.mark.slow
def test_a_lone_node_fills_its_damaged_file_from_memory():
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.run(1)
        suppress(mesh, "a", [ANN])
        mesh.run(1)
        node = mesh.relays["a"].node
        node.feedback.running.journal.close_file()
        (node.settings.node.data_dir / journal.FILE).write_bytes(b"no database" * 100)
        mesh.bounce_later("only", NO_USER, delay_s=1)
        mesh.send("a", PEOPLE[:1], sender=APP)
        mesh.kill("a", at=15)
        mesh.restart("a", at=16)
        mesh.run(16)
        assert list_suppressing(mesh) == "a"


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["", "-wal"])
@pytest.mark.parametrize("content", [None, b"", b"no database" * 9000], ids=["removed", "emptied", "overwritten"])
def test_an_idle_node_fills_a_file_that_is_lost_while_it_is_open(suffix, content):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.run(1)
        suppress(mesh, "a", [ANN])
        mesh.kill("a", at=2)
        mesh.restart("a", at=3)
        mesh.run(3)
        suppress(mesh, "a", PEOPLE[:1])
        mesh.run(1)
        path = mesh.relays["a"].node.settings.node.data_dir / (journal.FILE + suffix)
        if content is None:
            path.unlink()
        else:
            path.write_bytes(content)
        mesh.kill("a", at=11)
        mesh.restart("a", at=12)
        mesh.run(8)
        assert (list_suppressing(mesh), list_suppressing(mesh, PEOPLE[0])) == ("a", "a")


@pytest.mark.parametrize(("stranger", "suppressing"), [(False, "a"), (True, "")])
def test_a_bounce_of_a_strangers_mail_suppresses_nobody(stranger, suppressing):
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.bounce_later("only", NO_USER, recipient=ANN, delay_s=2)
        mesh.load("a", 1, until=2, even=True, sender=APP, recipient=ANN, stranger=stranger)
        mesh.run(8)
        assert count_reports(mesh, "matched")
        assert list_suppressing(mesh) == suppressing


@pytest.mark.parametrize(
    ("listener", "suppressing"),
    [
        ({"relay_domains": ["mail.own.test"]}, ""),
        ({"relay_domains": ["own.test"]}, "a"),
        ({"relay_domains": ["own.test"], "relay_domains_match_subdomains": True}, ""),
        ({"relay_domains": ["mail.own.test"], "allow_networks": ["!127.0.0.9", "127.0.0.0/8"]}, ""),
        ({"relay_domains": ["texthash:/etc/domains", "mail.own.test"]}, ""),
        ({"relay_domains": ["!other.own.test", "*.own.test"]}, ""),
        ({"relay_domains": ["!mail.own.test", "*.own.test"]}, "a"),
    ],
)
def test_a_bounce_suppresses_nobody_in_a_domain_that_is_written_in_relay_domains(listener, suppressing):
    address = "ann@mail.own.test"
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.bounce_later("only", NO_USER, recipient=address, delay_s=2)
        mesh.run(1)
        node = mesh.relays["a"].node
        settings = replace(node.settings, listener=(parse_section(ListenerSettings, listener),))
        node.feedback.running.configure(settings, ())
        mesh.send("a", [address], sender=APP)
        mesh.run(8)
        assert count_reports(mesh, "matched")
        assert list_suppressing(mesh, address) == suppressing


def test_a_full_list_is_named_and_takes_no_further_address(monkeypatch):
    monkeypatch.setattr(suppression, "ADDRESSES_MAX", 12)
    with Mesh(seed=1, sample_s=0) as mesh:
        build_single(mesh, "a")
        mesh.run(1)
        suppress(mesh, "a", PEOPLE)
        mesh.bounce_later("only", NO_USER, delay_s=1)
        mesh.send("a", [ANN], sender=APP)
        mesh.run(10)
        assert ([finding.cause for finding in mesh.health()], list_suppressing(mesh)) == (["suppression-full"], "")


@pytest.mark.slow
def test_a_dead_address_is_offered_twice_in_the_whole_cluster():
    with Mesh(seed=1, sample_s=0) as mesh:
        mesh.feedback()
        mesh.host("only", replies=[HostReply(NO_USER, recipient=ANN)])
        for name in "ab":
            mesh.relay(name, exits=["only"])
        for number in range(8):
            mesh.send("ab"[number % 2], ["bob@example.net"], at=3 + number, sender=APP)
            mesh.send("ab"[number % 2], [ANN], at=3.5 + number, sender=APP)
        mesh.run(14)
        attempts = [item for relay in mesh.relays.values() for item in relay.node.counters.attempts.items()]
        assert sum(count for (_, _, outcome), count in attempts if outcome == "message-refused") == 2
        assert (mesh.bounced, list_suppressing(mesh)) == (8, "ab")
