"""What becomes of a delivery after an attempt: the table at the head of `smtp_edge.core.dispatch.settle.settlement`."""

import random
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from router.decision import Hop, OutcomeKind
from router.refusals.objections import Objection
from router.waiting import FULL_LINES, NoHop, Obstacle, WaitReason
from smtp_edge.base.smtp.peer_extension import parse_transfer
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.dispatch.dsn.obstacles import word_for_sender
from smtp_edge.core.dispatch.settle.settlement import plan_parking, plan_settlement
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, QueuedDelivery, QueueEntry, Settlement
from smtp_edge.core.queue.old_rows import add_obstacle
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.wait import Wait
from smtp_edge.core.queue.waking import is_helped
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Envelope, MailData, Notify, Recipient
from smtp_edge.reply import Reply

AT = datetime(2026, 1, 1, 12, 0, tzinfo=UTC)
HOST = Hop.parse("host:a")
PEER = Hop.parse("peer:00ff")
ANN, BOB = Recipient("ann@example.org"), Recipient("bob@example.org")
OK, GONE, LATER = Reply(250, "ok", "2.0.0"), Reply(550, "no such user", "5.1.1"), Reply(450, "greylisted", "4.7.1")

POLICY = RetryPolicy(first_s=10, factor=2, max_s=3600, lifetime_s=432000, delay_notice_s=14400)
REPORTING = Reporting(
    policy=POLICY,
    reporter=Reporter(
        hostname="relay.test",
        node_id="a" * 32,
        new_queue_id=lambda at: "DSN000000001",
        lifetime=timedelta(days=5),
    ),
)


def claim(*recipients: Recipient, sender: str = "sue@example.net", received_at: datetime = AT) -> Claim:
    body = b"Subject: x\r\n\r\nhello\r\n"
    data = MailData(len(body), inline=body, header=b"Subject: x\r\n\r\n")
    members = recipients or (ANN,)
    entry = QueueEntry("Q00000000001", received_at, received_at + timedelta(days=5), Envelope(sender, members), data)
    return Claim(entry, QueuedDelivery("Q00000000001", 0, "default", members), token=3)


def settle(
    what: Claim, result: AttemptResult, *, hop: Hop = HOST, may_go_on: bool = True, at: datetime = AT
) -> Settlement | None:
    return plan_settlement(
        what, hop, result, may_go_on=may_go_on, notes=(), reporting=REPORTING, at=at, rng=random.Random(1)
    )


def claim_notice(*replies: Reply) -> Claim:
    """Return the notice that follows these replies to a message which has waited for five hours."""
    result = AttemptResult(OutcomeKind.MESSAGE_REFUSED, replies, LATER)
    (notice,) = settle(claim(ANN, BOB, received_at=AT - timedelta(hours=5)), result).reports
    return Claim(notice.entry, notice.deliveries[0], token=1)


@pytest.mark.parametrize(("other", "state"), [(LATER, DeliveryState.EXPIRED), (GONE, DeliveryState.HELD)])
def test_an_expired_warning_is_dropped_unless_it_also_reports_a_failure(other: Reply, state: DeliveryState) -> None:
    result = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (LATER,), LATER)
    done = settle(claim_notice(LATER, other), result, at=AT + timedelta(days=6))
    assert (done.state, done.reports) == (state, ())


@pytest.mark.parametrize(("other", "state"), [(LATER, DeliveryState.FAILED), (GONE, DeliveryState.DEFERRED)])
def test_a_warning_waits_for_no_quota_unless_it_also_reports_a_failure(other: Reply, state: DeliveryState) -> None:
    done = plan_parking(
        claim_notice(LATER, other),
        "no quota",
        cause=WaitReason.OVER_QUOTA,
        for_good="",
        notes=(),
        next_attempt_at=AT,
        reporting=REPORTING,
        at=AT,
    )
    assert (done.state, done.reports) == (state, ())


def test_accepted_for_all_is_relayed_without_a_report() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.ACCEPTED, (OK,), OK))
    assert done is not None
    assert (done.state, done.token, done.reports, done.hop) == (DeliveryState.RELAYED, 3, (), "host:a")
    assert [note.event for note in done.notes] == ["relayed"]


@pytest.mark.rfc("3461 5.2.6a", "5321 6.1b")
def test_permanent_refusal_by_a_foreign_host_is_reported_to_the_sender() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert done is not None
    assert done.state is DeliveryState.FAILED
    (report,) = done.reports
    assert report.entry.envelope.sender == ""
    assert [recipient.address for recipient in report.entry.envelope.recipients] == ["sue@example.net"]
    assert report.deliveries[0].class_id == "expand:"
    assert [note.event for note in done.notes] == ["attempt", "bounced"]


@pytest.mark.rfc("5321 4.5.5b")
def test_null_reverse_path_is_never_reported_to() -> None:
    done = settle(claim(sender=""), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert done is not None
    assert (done.state, done.reports) == (DeliveryState.FAILED, ())


@pytest.mark.rfc("3461 5.2.6c")
def test_notify_never_is_respected() -> None:
    silent = replace(ANN, notify=Notify.NEVER)
    done = settle(claim(silent), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert done is not None
    assert (done.state, done.reports) == (DeliveryState.FAILED, ())


@pytest.mark.rfc("3461 5.2.6b")
def test_permanent_refusal_by_a_peer_never_bounces() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE), hop=PEER)
    assert done is not None
    assert (done.state, done.reports) == (DeliveryState.DEFERRED, ())


@pytest.mark.rfc("5321 4.5.4.1a")
def test_only_the_deferred_recipient_remains() -> None:
    done = settle(claim(ANN, BOB), AttemptResult(OutcomeKind.ACCEPTED, (OK, LATER), OK))
    assert done is not None
    assert (done.state, done.recipients) == (DeliveryState.DEFERRED, (BOB,))
    assert done.next_attempt_at is not None
    assert done.next_attempt_at > AT


def test_accepted_and_refused_recipients_end_relayed_with_one_report_for_the_refused() -> None:
    done = settle(claim(ANN, BOB), AttemptResult(OutcomeKind.ACCEPTED, (OK, GONE), OK))
    assert done is not None
    assert (done.state, len(done.reports)) == (DeliveryState.RELAYED, 1)
    body = done.reports[0].entry.data.inline or b""
    assert b"bob@example.org" in body
    assert b"Final-Recipient: rfc822; ann@example.org" not in body


@pytest.mark.parametrize(
    "kind", [OutcomeKind.CONNECT_FAILED, OutcomeKind.TIMEOUT, OutcomeKind.HOP_TEMPFAIL, OutcomeKind.DISCONNECTED]
)
def test_fault_of_the_hop_alone_is_tried_elsewhere_at_once(kind: OutcomeKind) -> None:
    assert settle(claim(), AttemptResult(kind, reason="x")) is None


def test_too_many_tries_in_memory_wait_on_disk() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.CONNECT_FAILED, reason="refused"), may_go_on=False)
    assert done is not None
    assert (done.state, done.reply) == (DeliveryState.DEFERRED, "refused")


def test_lost_final_reply_is_cleared_up_within_seconds_and_names_the_hop() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.IN_DOUBT, reason="lost"), hop=PEER)
    assert done is not None
    assert (done.state, done.in_doubt_hop) == (DeliveryState.DEFERRED, "peer:00ff")
    assert done.next_attempt_at == AT + timedelta(seconds=1)


@pytest.mark.parametrize(("hop", "quick"), [(HOST, [True, False, False]), (PEER, [True, True, True])])
def test_a_host_that_keeps_losing_its_reply_does_not_get_a_copy_each_second(hop: Hop, quick: list[bool]) -> None:
    what, found = claim(), []
    for attempts in (1, 2, 3):
        done = settle(what, AttemptResult(OutcomeKind.IN_DOUBT, reason="lost"), hop=hop)
        found.append(done.next_attempt_at == AT + timedelta(seconds=1))
        what = replace(what, delivery=replace(what.delivery, attempts=attempts, in_doubt_hop=done.in_doubt_hop))
    assert found == quick


@pytest.mark.parametrize(
    ("age_s", "left_s", "pause_s"),
    [(1, 9000, 60), (20, 9000, 100), (61, 9000, 300), (5000, 9000, 300), (61, 239, 119.5), (1, 59, 29.5)],
)
@pytest.mark.parametrize("hop", [HOST, Hop.parse("mx:example.org")])
def test_the_pause_after_a_second_lost_reply_has_a_floor(hop: Hop, age_s: int, left_s: int, pause_s: float) -> None:
    what = claim(received_at=AT - timedelta(seconds=age_s))
    what = replace(what, delivery=replace(what.delivery, attempts=1, in_doubt_hop=HOST.id))
    reporting = replace(REPORTING, find_deadline=lambda *_: AT + timedelta(seconds=left_s))
    lost = AttemptResult(OutcomeKind.IN_DOUBT, reason="lost")
    done = plan_settlement(what, hop, lost, may_go_on=True, notes=(), reporting=reporting, at=AT, rng=random.Random(1))
    assert (done.next_attempt_at - AT).total_seconds() == pause_s
    assert not is_helped(replace(what.delivery, wait=done.wait, last_hop=hop.id), [hop.id])


@pytest.mark.parametrize(("sink_failed", "has_floor"), [(False, True), (True, False)])
def test_the_floor_holds_for_an_apis_internal_error_but_not_for_a_sink(sink_failed: bool, has_floor: bool) -> None:
    what = claim()
    what = replace(what, delivery=replace(what.delivery, attempts=1, in_doubt_hop=HOST.id))
    done = settle(what, AttemptResult(OutcomeKind.IN_DOUBT, reason="500", own_reply=True, sink_failed=sink_failed))
    assert (done.next_attempt_at == AT + timedelta(seconds=60)) is has_floor


@pytest.mark.parametrize(
    ("hop", "kind", "attempts", "pause_s"),
    [
        (PEER, OutcomeKind.IN_DOUBT, 1, 20),
        (HOST, OutcomeKind.CONNECT_FAILED, 1, 20),
        (HOST, OutcomeKind.IN_DOUBT, 9, 3600),
    ],
)
def test_the_floor_spares_peers_other_faults_and_long_pauses(hop: Hop, kind, attempts: int, pause_s: int) -> None:
    what = claim(received_at=AT - timedelta(hours=3))
    what = replace(what, delivery=replace(what.delivery, attempts=attempts, in_doubt_hop=HOST.id))
    done = settle(what, AttemptResult(kind, reason="lost"), hop=hop, may_go_on=False)
    assert 0.75 * pause_s <= (done.next_attempt_at - AT).total_seconds() <= pause_s
    assert is_helped(replace(what.delivery, wait=done.wait, last_hop=hop.id), [hop.id])


@pytest.mark.parametrize(
    ("hop", "kind", "doubted"),
    [
        (PEER, OutcomeKind.CONNECT_FAILED, "peer:00ff"),
        (PEER, OutcomeKind.DISCONNECTED, "peer:00ff"),
        (PEER, OutcomeKind.HOP_TEMPFAIL, "peer:00ff"),
        (PEER, OutcomeKind.MESSAGE_REFUSED, ""),
        (PEER, OutcomeKind.ACCEPTED, ""),
        (HOST, OutcomeKind.MESSAGE_REFUSED, "peer:00ff"),
        (HOST, OutcomeKind.IN_DOUBT, "host:a"),
    ],
)
def test_a_doubt_stands_until_the_hop_itself_answers_for_the_message(hop: Hop, kind: OutcomeKind, doubted: str) -> None:
    doubtful = claim(ANN, BOB)
    doubtful = replace(doubtful, delivery=replace(doubtful.delivery, in_doubt_hop="peer:00ff"))
    replies = (OK, LATER) if kind is OutcomeKind.ACCEPTED else (LATER, LATER)
    done = settle(doubtful, AttemptResult(kind, replies, replies[0]), hop=hop, may_go_on=False)
    assert done is not None
    assert (done.state, done.in_doubt_hop) == (DeliveryState.DEFERRED, doubted)


@pytest.mark.rfc("5321 4.5.4.1c", "5321 6.1b")
def test_lifetime_over_expires_with_a_report() -> None:
    old = claim(received_at=AT - timedelta(days=6))
    done = settle(old, AttemptResult(OutcomeKind.CONNECT_FAILED, reason="refused"))
    assert done is not None
    assert (done.state, len(done.reports)) == (DeliveryState.EXPIRED, 1)


def test_a_recipient_that_is_refused_while_another_expires_is_in_the_report() -> None:
    old = claim(ANN, BOB, received_at=AT - timedelta(days=6))
    done = settle(old, AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE, LATER), LATER))
    assert done is not None
    assert done.state is DeliveryState.EXPIRED
    (report,) = done.reports
    body = report.entry.data.inline or b""
    assert b"Final-Recipient: rfc822; ann@example.org" in body
    assert b"Final-Recipient: rfc822; bob@example.org" in body


@pytest.mark.rfc("3461 4.1b", "3461 5.2.5")
def test_delay_is_reported_once() -> None:
    late = claim(received_at=AT - timedelta(hours=5))
    refused = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (LATER,), LATER)
    first = settle(late, refused)
    assert first is not None
    assert (first.state, first.delay_notified, len(first.reports)) == (DeliveryState.DEFERRED, True, 1)
    told = replace(late, delivery=replace(late.delivery, delay_notified=True))
    second = settle(told, refused)
    assert second is not None
    assert second.reports == ()


def park(
    what: Claim, *, for_good: str = "", at: datetime = AT, reason: str = "hold: no path", **why: Any
) -> Settlement:
    return plan_parking(
        what,
        reason,
        for_good=for_good,
        notes=(),
        next_attempt_at=at + timedelta(seconds=10),
        reporting=REPORTING,
        at=at,
        **why,
    )


def test_parking_counts_no_attempt() -> None:
    done = park(claim())
    assert (done.state, done.attempted) == (DeliveryState.DEFERRED, False)
    assert done.next_attempt_at == AT + timedelta(seconds=10)
    assert done.reports == ()


def test_parking_remembers_the_peer_that_may_have_the_message() -> None:
    doubtful = claim()
    done = park(replace(doubtful, delivery=replace(doubtful.delivery, in_doubt_hop=PEER.id)))
    assert (done.state, done.in_doubt_hop) == (DeliveryState.DEFERRED, PEER.id)


def test_a_permanently_unreachable_destination_bounces() -> None:
    done = park(claim(), for_good="5.4.4")
    assert (done.state, len(done.reports)) == (DeliveryState.FAILED, 1)


@pytest.mark.parametrize(("accepted_for", "age"), [(1, 2), (14, 6)], ids=["raised", "lowered"])
def test_the_longer_of_the_old_and_the_current_lifetime_applies(accepted_for: int, age: int) -> None:
    old = claim(received_at=AT - timedelta(days=age))
    old = replace(old, entry=replace(old.entry, expires_at=old.entry.received_at + timedelta(days=accepted_for)))
    assert park(old).state is DeliveryState.DEFERRED
    assert settle(old, AttemptResult(OutcomeKind.MESSAGE_REFUSED, (LATER,), LATER)).state is DeliveryState.DEFERRED


def test_parked_beyond_its_lifetime_expires() -> None:
    done = park(claim(received_at=AT - timedelta(days=6)))
    assert (done.state, len(done.reports)) == (DeliveryState.EXPIRED, 1)


@pytest.mark.rfc("3461 5.2.5")
def test_parked_for_long_reports_the_delay() -> None:
    done = park(claim(received_at=AT - timedelta(hours=5)))
    assert (done.state, done.delay_notified, len(done.reports)) == (DeliveryState.DEFERRED, True, 1)


KEEN = replace(ANN, notify=Notify.SUCCESS | Notify.FAILURE)


@pytest.mark.parametrize(
    ("hop", "changes", "told"),
    [
        (HOST, {}, b"Action: relayed"),
        (HOST, {"delivered": True}, b"Action: delivered"),
        (HOST, {"takes_reports": True}, None),
        (PEER, {}, None),
    ],
)
@pytest.mark.rfc("3461 5.2.2a")
def test_success_is_reported_unless_the_next_hop_takes_over_the_dsn_request(
    hop: Hop, changes: dict[str, bool], told: bytes | None
) -> None:
    accepted = replace(AttemptResult(OutcomeKind.ACCEPTED, (OK, OK), OK, remote="mx[192.0.2.1]:25"), **changes)  # type: ignore[arg-type]
    done = settle(claim(KEEN, BOB), accepted, hop=hop)
    assert done is not None
    assert done.state is DeliveryState.RELAYED
    if told is None:
        assert done.reports == ()
        return
    (report,) = done.reports
    body = report.entry.data.inline or b""
    assert told in body
    assert b"Remote-MTA: dns; mx\r\n" in body
    assert b"bob@example.org" not in body


@pytest.mark.rfc("3461 5.2.6b")
def test_a_refusal_and_a_success_of_one_attempt_are_one_report() -> None:
    done = settle(claim(KEEN, BOB), AttemptResult(OutcomeKind.ACCEPTED, (OK, GONE), OK))
    assert done is not None
    (report,) = done.reports
    body = report.entry.data.inline or b""
    assert body.count(b"Action: ") == 2
    assert [note.event for note in done.notes] == ["relayed", "failed", "bounced"]


UNABLE = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE, unable=True, own_reply=True)


def test_the_history_names_who_fared_worse_than_others() -> None:
    done = settle(claim(ANN, BOB, KEEN), AttemptResult(OutcomeKind.ACCEPTED, (OK, GONE, None), OK))
    assert done is not None
    named = [(note.facts.recipients, note.reply) for note in done.notes if note.event in ("failed", "deferred")]
    assert named == [(("bob@example.org",), "550 5.1.1 no such user"), (("ann@example.org",), "no reply")]


def test_mail_that_one_hop_cannot_take_is_offered_to_another_before_it_bounces() -> None:
    first = settle(claim(), UNABLE)
    assert first is None
    other = HistoryNote(AT, "attempt", "host:b")
    same = HistoryNote(AT, "attempt", HOST.id)
    for notes, bounced in (((other,), False), ((same,), True)):
        done = plan_settlement(
            claim(), HOST, UNABLE, may_go_on=True, notes=notes, reporting=REPORTING, at=AT, rng=random.Random(1)
        )
        assert (done is not None and done.state is DeliveryState.FAILED and len(done.reports) == 1) is bounced
    exchangers = settle(claim(), UNABLE, hop=Hop.parse("mx:example.org"))
    assert exchangers is not None, "all of them were asked within the attempt"
    assert exchangers.state is DeliveryState.FAILED


def test_mail_that_a_peer_cannot_take_is_deferred() -> None:
    notes = (HistoryNote(AT, "attempt", PEER.id),)
    done = plan_settlement(
        claim(), PEER, UNABLE, may_go_on=True, notes=notes, reporting=REPORTING, at=AT, rng=random.Random(1)
    )
    assert done is not None
    assert (done.state, done.reports) == (DeliveryState.DEFERRED, ())


def test_an_expired_message_is_reported_with_what_kept_it() -> None:
    old = claim(received_at=AT - timedelta(days=6))
    done = settle(old, AttemptResult(OutcomeKind.CONNECT_FAILED, reason="connect: Connection refused"))
    assert done is not None
    assert b"x-smtpmesh; 451 4.4.7 lifetime in the queue is over; last: connect: Connection refused" in (
        done.reports[0].entry.data.inline or b""
    )
    parked = park(replace(old, delivery=replace(old.delivery, wait=Wait(WaitReason.DEFERRED, "450 4.7.1 greylisted"))))
    assert b"last: 450 4.7.1 greylisted" in (parked.reports[0].entry.data.inline or b"")


@pytest.mark.parametrize("obstacle", Obstacle)
@pytest.mark.parametrize("age", [timedelta(hours=5), timedelta(days=6)], ids=["delay warning", "bounce"])
def test_the_sender_reads_no_term_of_the_router(obstacle: Obstacle, age: timedelta) -> None:
    no_hop = NoHop(obstacle, "host:main", "554 hold: on")
    old = claim(received_at=AT - age)
    wait = Wait(no_hop.reason, str(no_hop), obstacle=obstacle.name, obstacle_detail=no_hop.detail)
    waiting = replace(old, delivery=replace(old.delivery, wait=wait))
    done = park(waiting, reason=str(no_hop), cause=no_hop.reason, obstacle=obstacle, detail=no_hop.detail)
    report = (done.reports[0].entry.data.inline or b"").replace(b"\r\n", b" ")
    words = b" ".join(report.split())
    assert re.findall(rb"(?<!554 )hold:|host:main|no path|no slot", words) == []
    quotes_reply = "{detail}" in obstacle and obstacle not in (*FULL_LINES, Obstacle.UNDECIDED)
    assert (b"554 hold: on" in words) == quotes_reply, "a host's reply is quoted as it is"


def test_a_bounce_dropped_for_a_null_reverse_path_is_noted_in_the_history() -> None:
    done = settle(claim(sender=""), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert done is not None
    assert [note.event for note in done.notes] == ["attempt", "dropped"]


def test_a_report_that_its_senders_host_refuses_is_held_for_the_operator() -> None:
    refused = settle(claim(), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert refused is not None
    (report,) = refused.reports
    held = settle(
        Claim(report.entry, report.deliveries[0], 1), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE)
    )
    assert held is not None
    assert held.state is DeliveryState.HELD
    assert held.reply == "this report does not reach its sender: 550 5.1.1 no such user"


def test_a_report_may_pass_through_peers() -> None:
    done = settle(claim(), AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE))
    assert done is not None
    token = done.reports[0].deliveries[0].transfer_token
    assert parse_transfer({"XTOKEN": token}) is not None


def test_a_permanent_refusal_by_a_host_that_refuses_all_mail_defers_and_bounces_nothing() -> None:
    blocked, what = Reply(554, "client host blocked", "5.7.1"), claim()
    result = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (blocked,) * len(what.delivery.recipients), blocked)
    done = plan_settlement(
        what, HOST, result, may_go_on=True, notes=(), reporting=REPORTING, at=AT, rng=random.Random(1), spared=range(9)
    )
    assert done is not None
    assert (done.state, done.recipients, done.reports) == (DeliveryState.DEFERRED, None, ())


def test_a_recipient_that_was_accepted_before_the_connection_broke_is_not_sent_again() -> None:
    done = settle(claim(ANN, BOB), AttemptResult(OutcomeKind.DISCONNECTED, (OK, None), None, "connection lost"))
    assert done is not None, "the next hop would get both recipients"
    assert (done.state, done.recipients) == (DeliveryState.DEFERRED, (BOB,))


def test_a_recipient_that_is_only_deferred_is_not_held_with_another_one() -> None:
    later = Reply(450, "later", "4.2.0")
    result = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (later, later), later, held=((ANN, "a sink fails"),))
    done = settle(claim(ANN, BOB), result)
    assert done is not None
    assert done.state is DeliveryState.DEFERRED


def test_a_bounce_quotes_the_objections_of_other_hosts() -> None:
    first = claim()
    wait = Wait(objections=(Objection("host:b", "554 odd header", is_final=True, in_run=False, age_s=0),))
    refused = AttemptResult(OutcomeKind.MESSAGE_REFUSED, (GONE,), GONE)
    (report,) = settle(replace(first, delivery=first.delivery.but(wait=wait)), refused).reports
    assert b"b said: 554 odd header" in report.entry.data.inline
    assert b"no such user" in report.entry.data.inline


def test_the_sender_is_not_told_the_faults_of_hosts() -> None:
    faults = "secret refuses the login: 535 5.7.8 secret"
    waiting = claim()
    for at in (AT, waiting.entry.expires_at):
        done = plan_parking(
            waiting,
            "hold: no path",
            cause=WaitReason.NO_PATH,
            obstacle=Obstacle.NO_PATH,
            faults=faults,
            for_good="",
            notes=(),
            next_attempt_at=at,
            reporting=REPORTING,
            at=at,
        )
        assert done.wait is not None
        assert "secret" not in repr((done.reply, done.told))
        waiting = replace(waiting, delivery=replace(waiting.delivery, wait=done.wait))
    assert "no server that takes this mail can be reached" in str(done.told[0].reply)


@pytest.mark.parametrize("obstacle", Obstacle)
def test_the_sender_reads_no_term_of_the_router_from_the_record_of_an_earlier_release(obstacle: Obstacle) -> None:
    stored = Wait(obstacle.reason, obstacle.format(hop="host:main", detail="why"))
    assert not re.search("hold:|policy:|host:main", word_for_sender(add_obstacle(stored)).reply)
