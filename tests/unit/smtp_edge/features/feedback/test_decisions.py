"""The logic that suspends exits, without a node."""

import random
from functools import cache

import pytest

from router.reading import About
from smtp_edge.base.replies.failures import read_failure
from smtp_edge.features.feedback.steering import KnownBlock, Steering
from smtp_edge.features.feedback.traffic import Traffic
from tests.long_form import FULL
from tests.support.parts.samples import ANN, BLOCKED, NO_USER

WEEK_S = 7 * 86400
HOST = "host:a"
FAILURES = {
    "552 5.2.2 The mailbox is full": 0.02,
    "550 5.7.1 The message looks like spam": 0.03,
    "550 5.7.1 Our system finds this message unsolicited": 0.01,
    BLOCKED: 0.005,
}
"""The replies for live addresses, with their shares. The last stands for verdicts that blame the address by mistake."""


class Cluster:
    """The deciding parts of a node, with facts that take effect at once."""

    def __init__(self):
        self.traffic, self.steered = Traffic(), []
        self.steering = Steering(self.traffic, self.steered.append)
        self._read = cache(read_failure)

    def send(self, address, at_s, words="", host="a"):
        """Let a host take a message, and report `words` of it five seconds later."""
        domain = address.partition("@")[2]
        self.traffic.note_taken((f"host:{host}", domain), at_s)
        failure = self._read(words) if words else None
        if failure and failure.about is About.ADDRESS:
            blame = KnownBlock(host, domain, words, at_s + 5, at_s, 5)
            if fact := self.steering.weigh_report(blame, address, at_s + 5):
                self.steering.apply(fact)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50 if FULL else 1))
def test_an_ordinary_week_suspends_no_exit(seed):
    rng, cluster = random.Random(seed), Cluster()
    people = [f"user{number}@{rng.choice('aaaaabbbcd')}.test" for number in range(5000)]
    dead = set(rng.sample(people, 150))
    count = 50_000 if FULL else 20_000
    for number in range(count):
        address = rng.choice(people)
        (words,) = rng.choices([*FAILURES, ""], [*FAILURES.values(), 1 - sum(FAILURES.values())])
        cluster.send(address, number * WEEK_S / count, NO_USER if address in dead else words, rng.choice("ab"))
    assert cluster.steered == []


def test_a_block_shows_after_five_recipients_whatever_came_before():
    cluster = Cluster()
    for number in range(200):
        cluster.send(f"old{number}@example.net", number)
    for number in range(20):
        cluster.send(ANN, 200 + number, BLOCKED)
    for number in range(3):
        cluster.send(f"new{number}@example.net", 220 + number, BLOCKED)
    assert cluster.steered == []
    cluster.send("fifth@example.net", 224, BLOCKED)
    assert [(block.hop.id, block.domain) for block in cluster.steered[0]] == [(HOST, "example.net")]


def test_a_block_ends_after_two_tests_without_a_report_or_after_hours():
    cluster = Cluster()
    for number in range(5):
        cluster.send(f"user{number}@example.net", number, BLOCKED)
    cluster.send(ANN, 30)
    assert cluster.steering.review(100) == []
    cluster.send(ANN, 100)
    assert cluster.steering.review(110) == [], "the report of the second test may still come"
    assert [fact.body for fact in cluster.steering.review(116)] == [""]
    cluster.steering.review(5 * 3600)
    assert cluster.steered[-1] == ()
