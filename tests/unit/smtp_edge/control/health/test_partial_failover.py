"""When mail that one host refuses and another takes is a finding."""

import itertools

import pytest

from router.decision import Hop, OutcomeKind
from router.reading import Stage
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext
from smtp_edge.control.health.partial_failover import PartialFailovers
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.queue.builders import build_new

OK = "250 Ok"
DENIED = "554 Access denied"


class Bench:
    def __init__(self):
        self.now = 0.0
        self.is_out = False
        self.counts = PartialFailovers(lambda: self.now, lambda *_: self.is_out)
        self._numbers = itertools.count()

    def send(self, count, *attempts):
        """Let some messages each make these attempts, which are pairs of a host and its reply."""
        for number in itertools.islice(self._numbers, count):
            new = build_new(queue_id=f"Q{number}")
            for host, line in attempts:
                claim = Claim(new.entry, new.deliveries[0], 1)
                self.counts.note_attempt(Hop.parse(f"host:{host}"), claim, build_result(line.format(number)))

    def move(self, count, line=DENIED):
        self.send(count, ("ses", line), ("spare", OK))

    @property
    def texts(self):
        return [finding.text for finding in self.counts.list_findings()]


def build_result(line):
    reply = Reply(int(line[:3]), line[4:])
    if reply.positive:
        return AttemptResult(OutcomeKind.ACCEPTED, (reply,))
    reading = SHIPPED_READER.read(reply, Stage.DOT, ReplyContext())
    return AttemptResult(OutcomeKind.MESSAGE_REFUSED, (reply,), reading=reading, readings=(reading,))


@pytest.fixture
def bench():
    return Bench()


@pytest.mark.parametrize(("taken", "moved", "count"), [(90, 10, 1), (91, 10, 0), (0, 9, 0), (0, 10, 1)])
def test_it_takes_a_tenth_and_ten_messages(bench, taken, moved, count):
    bench.send(taken, ("ses", OK))
    bench.move(moved)
    assert len(bench.texts) == count


def test_the_commonest_reply_is_quoted_although_each_names_another_address(bench):
    bench.move(2)
    bench.move(6, "554 Not verified: u{}@example.net")
    bench.move(2)
    assert bench.texts == [
        "ses has refused 10 of its last 10 messages, which spare then took: 554 Not verified: u2@example.net"
    ]


@pytest.mark.parametrize(
    "line", ["454 Throttling failure: Maximum sending rate exceeded.", "552 Message too large", "451 Greylisted"]
)
def test_rates_sizes_and_greylisting_do_not_count(bench, line):
    bench.move(20, line)
    assert bench.texts == []


@pytest.mark.parametrize("then", [("spare", DENIED), ("ses", OK)])
def test_mail_that_no_other_host_takes_does_not_count(bench, then):
    bench.send(20, ("ses", DENIED), then)
    assert bench.texts == []


def test_an_outage_is_not_partial(bench):
    bench.is_out = True
    bench.move(20)
    assert bench.texts == []


@pytest.mark.parametrize(("after_s", "taken", "count"), [(3500, 0, 1), (3600, 0, 0), (60, 30, 1), (120, 30, 0)])
def test_the_finding_ends_after_an_hour_or_when_the_host_takes_mail_again(bench, after_s, taken, count):
    bench.move(20)
    bench.now = after_s
    bench.send(taken, ("ses", OK))
    assert len(bench.texts) == count


def test_mail_that_has_waited_for_the_end_of_an_outage_of_all_hosts_has_not_moved():
    bench = Bench()
    bench.is_out = True
    bench.send(20, ("ses", DENIED))
    bench.is_out = False
    bench._numbers = itertools.count()
    bench.send(20, ("spare", OK))
    assert bench.texts == []
