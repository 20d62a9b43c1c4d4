"""Mail counts as new for a sink only if nothing can have delivered it before."""

import pytest

from smtp_edge.core.dispatch.schedule import sink_repeats
from smtp_edge.core.dispatch.schedule.sink_repeats import SinkRepeats
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.queue_ids import QueueIds
from tests.unit.smtp_edge.core.queue.builders import AT, IDS, build_new


def build_claim(*addresses, queue_id="", trace=(), **delivery):
    new = build_new(addresses=addresses or ("ann@example.org",), queue_id=queue_id)
    return Claim(new.entry.but(trace=trace), new.deliveries[0].but(**delivery), 1)


def test_each_recipient_of_own_mail_is_new_once():
    repeats = SinkRepeats(IDS.is_own)
    queue_id = IDS.new(AT)
    parts = [("ann@x",), ("bob@x",), ("ann@x",), ("carl@x", "bob@x")]
    assert [repeats.note_attempt(build_claim(*part, queue_id=queue_id)) for part in parts] == [False, False, True, True]


@pytest.mark.parametrize(
    "history",
    [
        {"queue_id": QueueIds("test-node").new(AT)[:-3] + "---"},
        {"queue_id": QueueIds("dead-node").new(AT)},
        {"trace": ("peer",)},
        {"attempts": 1},
        {"in_doubt_hop": "peer:b"},
    ],
    ids=["restart", "takeover", "transfer", "retry", "in doubt"],
)
def test_mail_with_a_past_may_be_a_repeat(history):
    assert SinkRepeats(IDS.is_own).note_attempt(build_claim(**history))


def test_mail_that_may_have_been_forgotten_is_a_repeat(monkeypatch):
    monkeypatch.setattr(sink_repeats, "RECIPIENTS_MAX", 2)
    repeats = SinkRepeats(IDS.is_own)
    claims = [build_claim() for _ in range(4)]
    assert [repeats.note_attempt(claim) for claim in claims * 2] == [False] * 4 + [True] * 4
