"""What a delivery remembers travels with it to another relay."""

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.policy import RoutePolicy, RouteTable, Submission
from router.reading import About
from router.waiting import WaitReason
from smtp_edge.base.smtp.peer_extension import build_parameters, parse_transfer
from smtp_edge.base.smtp.peer_stream import LENGTH_BYTES, build_frame, parse_frame
from smtp_edge.core.dispatch.accept.new_entry import build_entry
from smtp_edge.core.dispatch.route_lifetimes import RouteLifetimes
from smtp_edge.core.dispatch.transfer import NO_RECORD, RECORD_BYTES_MAX, build_transfer, read_record, receive_wait
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.wait import NO_WAIT, RefusalNote, Wait
from smtp_edge.core.queue.wait_text import write_note
from smtp_edge.envelope import Envelope, Original, Recipient, Transfer
from tests.unit.smtp_edge.core.dispatch.fakes import NODE, Bench, Ordered, message
from tests.unit.smtp_edge.core.queue.builders import AT, FULL_WAIT, NOTE, build_new

ANN = Recipient("ann@example.org")
POLICY = RoutePolicy(require_tags=("eu",))
ORIGINAL = Original("sue@lan", (("all@lan", ("ann@example.org", "bob@example.org")), ("root", ("eve@lan",))), "a/Q0")


def transfer_of(wait: Wait, *, early: bool, original: Original | None = None, **fields: object) -> Transfer:
    new = build_new()
    delivery = new.deliveries[0].but(recipients=(ANN,), wait=wait, transfer_token=f"{NODE}/Q1/0", **fields)
    claim = Claim(replace(new.entry, original=original, trace=()), delivery, 1)
    return build_transfer(claim, NODE, Classifier(RouteTable([]), "relay.test"), AT, early=early)


def test_the_age_arrives_to_the_millisecond() -> None:
    new = build_new()
    claim = Claim(replace(new.entry, trace=()), new.deliveries[0].but(transfer_token=f"{NODE}/Q1/0"), 1)
    classifier, age = Classifier(RouteTable([]), "relay.test"), timedelta(seconds=2.75)
    transfer = build_transfer(claim, NODE, classifier, AT + age, early=False)
    assert parse_transfer(dict(word.split("=") for word in build_parameters(transfer))).age_ms == 750
    assert parse_frame(build_frame(new.entry.envelope, transfer, b"x")[LENGTH_BYTES:])[1] == transfer
    lifetimes = RouteLifetimes(classifier.table, "b.test", 86400)
    configuration = SimpleNamespace(
        hostname="b.test", lifetime=timedelta(days=1), route_lifetimes=lifetimes, classifier=classifier
    )
    context = SimpleNamespace(clock=lambda: AT, new_queue_id=lambda _at: "Q2", configuration=configuration)
    arrived = build_entry(context, message(transfer=transfer), {}, Submission(""), NO_RECORD, claimed=False)
    assert arrived.entry.received_at == AT - age


def test_the_record_arrives_by_mail_and_by_frame_and_its_refusal_is_dated_to_the_arrival() -> None:
    transfer = transfer_of(FULL_WAIT, early=True, original=ORIGINAL, policy=POLICY)
    words = build_parameters(transfer)
    assert parse_transfer(dict(word.split("=") for word in " ".join(words).split())) == transfer
    envelope = Envelope("sue@example.net", (ANN,))
    assert parse_frame(build_frame(envelope, transfer, b"x")[LENGTH_BYTES:]) == (envelope, transfer, b"x")
    later, record = AT + timedelta(hours=1), read_record(transfer)
    assert (record.policy, record.original) == (POLICY, Original("sue@lan", (("all@lan", (ANN.address,)),), "a/Q0"))
    assert receive_wait(transfer, record, later) == Wait(
        WaitReason.DEFERRED,
        "451 später",
        (),
        replace(NOTE, since=later),
        1,
        2,
        3,
        chosen_class="default",
        accepted_by=("host:main",),
    )


@pytest.mark.parametrize(
    ("record", "keeps_schedule"),
    [(b"", False), (b'{"may_wake":false}', True), (b'{"reason":"deferred","may_wake":true}', False)],
)
def test_mail_that_is_handed_over_keeps_its_schedule_only_if_the_record_says_so(
    record: bytes, keeps_schedule: bool
) -> None:
    transfer = replace(transfer_of(NO_WAIT, early=True, next_attempt_at=AT + timedelta(hours=1)), record=record)
    assert receive_wait(transfer, read_record(transfer), AT).keeps_schedule is keeps_schedule


def test_usual_mail_has_no_record() -> None:
    assert transfer_of(NO_WAIT, early=False).record == b""
    assert transfer_of(Wait(WaitReason.NO_PATH, "hold: no path"), early=True).record == b""


def test_due_mail_that_was_released_from_its_exit_takes_no_note_along() -> None:
    wait = Wait(refusal=RefusalNote(replace(NOTE.reading, about=About.UNKNOWN), "host:a"))
    assert transfer_of(wait, early=True).refusal
    assert not transfer_of(wait, early=False).refusal


def test_due_mail_stays_due_although_the_clock_was_set_back_after_its_claim() -> None:
    due_at = AT + timedelta(minutes=10)
    assert transfer_of(NO_WAIT, early=True, next_attempt_at=due_at).due_s == 600
    assert transfer_of(NO_WAIT, early=False, next_attempt_at=due_at).due_s == 0


def test_a_record_that_would_not_fit_into_a_command_keeps_the_sender_and_the_id() -> None:
    many = replace(ORIGINAL, recipients=tuple((f"alias{number}@lan", (ANN.address,)) for number in range(1000)))
    transfer = transfer_of(FULL_WAIT, early=True, original=many)
    assert len(transfer.record) <= RECORD_BYTES_MAX
    assert read_record(transfer).original == Original("sue@lan", (), "a/Q0")


@pytest.mark.parametrize("text", ["nonsense", *(write_note(NOTE).replace("=", it) for it in ("\r\n", "x" * 1000))])
def test_an_invalid_note_is_ignored(text: str) -> None:
    assert receive_wait(Transfer("token", refusal=text), NO_RECORD, AT) == NO_WAIT


@given(st.binary(max_size=8), st.integers(0, 200))
def test_a_damaged_record_raises_nothing(junk: bytes, at: int) -> None:
    whole = transfer_of(FULL_WAIT, early=True, original=ORIGINAL, policy=POLICY)
    damaged = replace(whole, record=whole.record[:at] + junk + whole.record[at + len(junk) :])
    receive_wait(damaged, read_record(damaged) or NO_RECORD, AT)


async def test_the_next_relay_keeps_the_chosen_class_the_policy_and_the_original(tmp_path) -> None:
    transfer = transfer_of(Wait(chosen_class="other"), early=False, original=ORIGINAL, policy=POLICY)
    transfer = replace(transfer, token=f"{'b' * 32}/Q1/0", trace=("b" * 32,), due_s=600)
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        await bench.acceptor.accept(message(transfer=transfer, peer="b" * 32))
        (claim,) = await bench.store.list()
        assert (claim.delivery.class_id, claim.delivery.policy) == ("other", POLICY)
        assert claim.entry.as_given == Original("sue@lan", (("all@lan", (ANN.address,)),), "a/Q0")
        assert bench.configuration.classifier.plan(claim) is None
