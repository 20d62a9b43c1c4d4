"""When a second refusal in unknown words is believed."""

from router.health.streaks import ExitRecord, Refusal
from router.health.unconfirmed import RetryDecision
from router.reading import About, Reading, Stage
from router.refusals.table import Treatment, decide

UNKNOWN = Reading(About.UNKNOWN, Stage.DOT, permanent=True)
SENDER = "shop@example.org"


def build_refusal(number, first_refused_at, now):
    is_repeat = now > first_refused_at
    return Refusal(f"m{number}", SENDER, UNKNOWN, "554 no", first_refused_at, is_repeat=is_repeat, is_counted=is_repeat)


def bounces(record, number, now, first_refused_at=0.0):
    refusal = build_refusal(number, first_refused_at, now)
    record.note_refused(refusal, now)
    return decide(UNKNOWN, record.gather_evidence(refusal, now), has_alternative_exit=False) is Treatment.BOUNCE


def refuse_batch(count):
    record = ExitRecord()
    assert not any(bounces(record, number, 0.0) for number in range(count))
    return record


def bounces_after_other_mail(record, now):
    record.note_accepted(SENDER, now - 1)
    return bounces(record, 0, now)


def test_a_lone_message_bounces_at_its_second_refusal():
    assert bounces_after_other_mail(refuse_batch(1), 10)


def test_a_batch_bounces_when_other_mail_has_passed_for_an_hour():
    record = refuse_batch(40)
    assert [now for now in (10, 100, 1000, 3000, 3700) if bounces_after_other_mail(record, now)] == [3700]


def test_a_host_that_opens_only_once_proves_nothing():
    assert not bounces_after_other_mail(refuse_batch(40), 86_400)


def test_nothing_bounces_while_the_host_takes_refused_mail_now_and_then():
    record = refuse_batch(40)
    for now in range(600, 20_000, 600):
        if now % 3000 == 0:
            record.burst.refute(now - 2)
        assert not bounces_after_other_mail(record, now)


def test_a_lone_message_does_not_wait_for_an_earlier_batch():
    record = refuse_batch(40)
    record.note_accepted(SENDER, 500)
    assert not bounces(record, 99, 600, first_refused_at=600)
    record.note_accepted(SENDER, 605)
    assert bounces(record, 99, 610, first_refused_at=600)


def test_a_batch_is_repeated_once_and_then_paced():
    record = refuse_batch(5)
    record.note_accepted(SENDER, 5)
    sent = []
    for now in (10, 20):
        for number in range(5):
            if record.decide_retry(build_refusal(number, 0, now), now) is RetryDecision.SEND:
                sent.append(number)
                bounces(record, number, now)
    assert sent == [0, 1, 2, 3, 4, 0]
