"""The deciding parts of several nodes, without disks or a network: each fact reaches all of them at once."""

import itertools
from functools import cache

from smtp_edge.base.replies.failures import read_failure
from smtp_edge.config.sections.feedback import FeedbackSettings
from smtp_edge.features.feedback.outages import Denial, get_domain
from smtp_edge.features.feedback.traffic import Traffic
from smtp_edge.features.feedback.verdicts import Sign, Verdicts
from tests.support.parts.samples import NO_USER

HOUR_S = 3600
DAY_S = 86400
START_S = 1_800_000_000.0
HOST = "host:provider"


class Deciders:
    """The nodes take turns, so that each sees only a part of the mail."""

    def __init__(self, count=3, **keys):
        self.now_s = START_S
        self._traffic = [Traffic() for _ in range(count)]
        self.nodes = [Verdicts(traffic, str(number), self._share) for number, traffic in enumerate(self._traffic)]
        for node in self.nodes:
            node.settings = FeedbackSettings(**keys)
        self._numbers = itertools.count()
        self._facts = {}
        self._read = cache(read_failure)

    def _share(self, fact):
        known = self._facts.get(fact[:2], fact)
        self._facts[fact[:2]] = max(fact, known, key=lambda item: (item.version, item.body))
        for node in self.nodes:
            node.apply(self._facts[fact[:2]], self.now_s)

    def offer(self, address):
        """Return a new message, in the form in which it could be denied."""
        self.now_s += 0.01
        return Denial(address, str(next(self._numbers)), self.now_s)

    def take(self, address):
        message = self.offer(address)
        number = int(message.message) % len(self.nodes)
        self._traffic[number].note_taken((HOST, get_domain(address)), self.now_s)
        self.nodes[number].note_taken(address, message.message, self.now_s)
        return message

    def deny(self, message, sign=Sign.BOUNCE, words=NO_USER):
        if self._read(words, message.address).is_unknown_user:
            self.nodes[int(message.message) % len(self.nodes)].note_denial(sign, message, HOST, words, self.now_s)

    def fail(self, address, sign=Sign.BOUNCE):
        self.deny(self.offer(address) if sign is Sign.REFUSAL else self.take(address), sign)

    def review(self):
        for _ in range(3):
            self.now_s += 0.01
            for node in self.nodes:
                node.review(self.now_s)

    def count_hours(self, address):
        """Return for how many more hours an address is suppressed."""
        suppression = self.nodes[0].suppression
        if not suppression.has(address, self.now_s):
            return 0
        return (suppression.find(address).expires_s - self.now_s) / HOUR_S

    def list_outages(self):
        return [finding.subject for finding in self.nodes[0].outages.list_findings(self.now_s)]
