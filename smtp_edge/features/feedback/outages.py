"""Notices that a domain denies addresses which exist. This module does no I/O, and all its times are Unix times.

The mail of a domain may leave from any node, so the nodes share three kinds of facts:

    denial    A message has failed with the words for a dead address. A node that has seen an earlier message to the
              address pass adds that message as a proof, which makes the denial *sudden*.
    passes    When one node last saw other addresses of the domain take mail. It tells this only after sudden denials.
    outage    The period in which sudden denials have outnumbered the passes.

A denial counts for the time at which its message left, however late its report is.
"""

import heapq
import math
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

import msgspec
from msgspec.structs import replace

from smtp_edge.base.monitoring.causes import WARNING, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.control.shared_facts.journal import Fact, decode_body, encode_body

DENIAL_KIND = "denial"
PASSES_KIND = "passes"
OUTAGE_KIND = "outage"
ADDRESSES_MIN = 10
"""An outage needs sudden denials for most of at least this many addresses."""
DENIED_MIN = ADDRESSES_MIN // 2 + 1
EVIDENCE_S = 86400.0
"""How long a denial is evidence. A domain that denies its addresses for longer is believed."""
PASSES_AFTER_S = 60.0
"""Passes count until this long after the last denial, so that the order within one mailing does not matter."""
AFTERMATH_S = 300.0
"""An outage covers the mail that leaves until this long after its last sudden denial."""
SHOWN_S = 3600.0
"""How long `health` shows an outage after it was last prolonged."""
SHOWN_MAX = 10
PASSES_MAX = 200
"""A node tells this many of its latest passes. No outage is dated back beyond them."""
DENIALS_MAX = 100_000
"""The most denials in memory. Further ones are no evidence."""
TAKEN_S = 35 * 86400.0
"""How long a node remembers that an address has taken mail. This covers mail that is sent once a month."""
TAKEN_PER_DOMAIN_MAX = 10_000
"""The most such addresses of one domain. They are a sample for the further ones."""
TAKEN_MAX = 100_000
"""The most such addresses in all. The domain that has had no mail for the longest time is forgotten first."""


class Denial(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A message that has failed as if its recipient did not exist. The names of the fields are stored."""

    address: str
    message: str
    """The origin of the message, which is the same at all nodes."""
    sent_s: float
    proof: str = ""
    """An earlier message that the address has taken."""


class Passes(msgspec.Struct, frozen=True):
    """When addresses of a domain last took mail from one node, newest first. The names of the fields are stored."""

    domain: str
    times_s: list[float]


class Outage(msgspec.Struct, frozen=True):
    """The times of the first and the last sudden denial of an outage. The names of the fields are stored."""

    since_s: float
    until_s: float
    noticed_s: float


class _Taken(msgspec.Struct, gc=False):
    """The first and the last message that an address has taken from this node since its last denial."""

    message: str
    first_s: float
    last_s: float
    told_s: float = 0.0
    """The time of the pass that the other nodes were told, or 0."""


@dataclass(slots=True)
class _Evidence:
    """What the cluster has told of one domain."""

    denials: dict[tuple[str, str], Denial] = field(default_factory=dict)
    """The denials by their addresses and messages."""
    proven: set[str] = field(default_factory=set)
    """The addresses that have a denial with a proof."""
    passes: dict[str, list[float]] = field(default_factory=dict)
    outage: Outage | None = None

    def list_sudden(self) -> list[Denial]:
        """Return the denials since the last outage whose addresses took mail before, newest first."""
        floor_s = self.outage.until_s if self.outage else -math.inf
        with_proof = (item for item in self.denials.values() if item.proof)
        living = {item.address for item in with_proof if (item.address, item.proof) not in self.denials}
        sudden = (item for item in self.denials.values() if item.address in living)
        return sorted((item for item in sudden if item.sent_s > floor_s), key=lambda item: -item.sent_s)

    def judge(self, until_s: float, now_s: float) -> Outage | None:
        """Return the outage that the denials up to a time begin or prolong, if any."""
        first_s = {item.address: item.sent_s for item in self.list_sudden() if item.sent_s <= until_s}
        passed_s = sorted(at_s for times_s in self.passes.values() for at_s in times_s)
        cut_s = max((times_s[-1] for times_s in self.passes.values() if len(times_s) >= PASSES_MAX), default=-math.inf)
        denied_s = sorted((at_s for at_s in first_s.values() if at_s >= cut_s), reverse=True)
        if self.outage is not None and len(denied_s) > _count_since(passed_s, self.outage.until_s):
            return Outage(self.outage.since_s, until_s, now_s)
        since_s = _find_beginning(denied_s, passed_s)
        return None if since_s is None else Outage(since_s, until_s, now_s)


class Outages:
    """What one node knows of outages. `witness` tells this run of the node from all others."""

    def __init__(self, witness: str) -> None:
        self._witness = witness
        self._taken: OrderedDict[str, dict[str, _Taken]] = OrderedDict()
        self._taken_count = 0
        self._evidence: dict[str, _Evidence] = {}
        self._denials_count = 0
        self._proofs: list[Fact] = []
        self._changed: set[str] = set()
        self._told: dict[str, float] = {}
        """The domains whose passes the last review has told, each with the time of its last denial."""
        self.has_suspicion = False
        """Whether some domain has had enough denials for an outage, with or without proofs."""

    def note_taken(self, address: str, message: str, at_s: float) -> None:
        """Remember that an exit has accepted a message for a canonical address."""
        domain = get_domain(address)
        addresses = self._taken.setdefault(domain, {})
        self._taken.move_to_end(domain)
        if (taken := addresses.get(address)) is not None:
            if at_s < taken.first_s:
                addresses[address] = _Taken(message, at_s, taken.last_s)
            taken.last_s = max(taken.last_s, at_s)
        elif len(addresses) < TAKEN_PER_DOMAIN_MAX:
            addresses[address] = _Taken(message, at_s, at_s)
            self._taken_count += 1
        if self._taken_count > TAKEN_MAX or len(self._taken) > TAKEN_MAX:
            self._taken_count -= len(self._taken.popitem(last=False)[1])

    def recall(self, taken: Iterable[tuple[str, str, float]]) -> None:
        """Take the arguments of `note_taken` for mail from before the node's start, and prove denials with them."""
        for address, message, at_s in taken:
            self.note_taken(address, message, at_s)
        for evidence in self._evidence.values():
            for denial in evidence.denials.values():
                self._prove(denial)

    def covers(self, address: str, sent_s: float) -> bool:
        """Return True if a message to an address has left during an outage of its domain."""
        evidence = self._evidence.get(get_domain(address))
        outage = evidence.outage if evidence else None
        return outage is not None and outage.since_s <= sent_s <= outage.until_s + AFTERMATH_S

    def was_alive(self, address: str) -> bool:
        """Return True if an address took mail until it was denied within the last day."""
        evidence = self._evidence.get(get_domain(address))
        return evidence is not None and address in evidence.proven

    def apply_denial(self, fact: Fact) -> None:
        """Take a fact about a denial."""
        denial = decode_body(fact, Denial)
        if denial is None or self._denials_count >= DENIALS_MAX:
            return
        domain = get_domain(denial.address)
        evidence = self._evidence.setdefault(domain, _Evidence())
        key = denial.address, denial.message
        if key not in evidence.denials:
            evidence.denials[key] = denial
            self._denials_count += 1
            self._prove(denial)
        if denial.proof:
            evidence.denials[key] = denial
            evidence.proven.add(denial.address)
        self.has_suspicion |= len(evidence.denials) >= DENIED_MIN
        if evidence.outage is not None or len(evidence.proven) >= DENIED_MIN:
            self._changed.add(domain)

    def apply_passes(self, fact: Fact) -> None:
        """Take a fact about the passes at one node."""
        if (passes := decode_body(fact, Passes)) is not None:
            self._evidence.setdefault(passes.domain, _Evidence()).passes[fact.key] = passes.times_s

    def apply_outage(self, fact: Fact) -> None:
        """Take a fact about an outage."""
        self._evidence.setdefault(fact.key, _Evidence()).outage = decode_body(fact, Outage)
        self._changed.add(fact.key)

    def judge(self, now_s: float) -> Iterator[Fact]:
        """Yield the outages of the domains for which `testify` has told passes. Call it when all nodes have done so."""
        for domain, until_s in self._told.items():
            if domain in self._evidence and (outage := self._evidence[domain].judge(until_s, now_s)):
                yield Fact(OUTAGE_KIND, domain, until_s, until_s + EVIDENCE_S, encode_body(outage))

    def list_affected(self) -> list[str]:
        """Return the denied addresses of the domains that have an outage, and news since `testify`."""
        changed = (self._evidence[domain] for domain in self._changed)
        return sorted({address for evidence in changed if evidence.outage for address, _ in evidence.denials})

    def take_proofs(self) -> list[Fact]:
        """Return the denials for which this node has found a proof since the last call."""
        proofs = self._proofs
        self._proofs = []
        return proofs

    def testify(self, now_s: float) -> list[Fact]:
        """Return the facts with this node's passes at the domains that may have an outage."""
        facts = []
        self._told = {}
        for domain in sorted(self._changed):
            if sudden := self._evidence[domain].list_sudden():
                self._told[domain] = sudden[0].sent_s
                facts += self._plan_passes(domain, sudden[0].sent_s + PASSES_AFTER_S, now_s)
        self._changed = set()
        return facts

    def _plan_passes(self, domain: str, until_s: float, now_s: float) -> list[Fact]:
        """Return the fact with the latest passes up to a time. One that was told stays until its message is denied."""
        evidence = self._evidence[domain]
        key = f"{domain} {self._witness}"
        told_s = evidence.passes.get(key, [])
        addresses = self._taken.get(domain, {}).values()
        for taken in addresses:
            if taken.last_s <= until_s:
                taken.told_s = taken.last_s
        times_s = heapq.nlargest(PASSES_MAX, (taken.told_s for taken in addresses if taken.told_s))
        if times_s == told_s:
            return []
        return [Fact(PASSES_KIND, key, now_s, now_s + EVIDENCE_S, encode_body(Passes(domain, times_s)))]

    def list_findings(self, now_s: float) -> Iterator[Finding]:
        """Yield a warning for each domain that has an outage, or has just had one."""
        outages = {domain: item.outage for domain, item in self._evidence.items() if item.outage}
        shown = sorted(domain for domain, outage in outages.items() if now_s < outage.noticed_s + SHOWN_S)
        for domain in shown[:SHOWN_MAX]:
            since = f"{datetime.fromtimestamp(outages[domain].since_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
            text = f"{domain} began at {since} to deny most addresses that it took before, so they are not suppressed"
            advice = "# Send the bounced mail again later, and remove the addresses from the providers' own lists."
            yield Finding(Cause.DOMAIN_OUTAGE, domain, WARNING, text, advice)

    def prune(self, now_s: float) -> None:
        """Forget the evidence that has become too old."""
        for domain, evidence in list(self._evidence.items()):
            denials = {key: item for key, item in evidence.denials.items() if now_s < item.sent_s + EVIDENCE_S}
            self._denials_count -= len(evidence.denials) - len(denials)
            evidence.denials = denials
            evidence.proven = {item.address for item in denials.values() if item.proof}
            if evidence.outage is not None and evidence.outage.until_s + EVIDENCE_S <= now_s:
                evidence.outage = None
            if not denials and evidence.outage is None:
                del self._evidence[domain]
                self._changed.discard(domain)
        for addresses in self._taken.values():
            for address in [address for address, taken in addresses.items() if taken.last_s + TAKEN_S <= now_s]:
                del addresses[address]
                self._taken_count -= 1

    def _prove(self, denial: Denial) -> None:
        """Forget that a denied address has taken mail, and turn that knowledge into a proof if it is older."""
        addresses = self._taken.get(get_domain(denial.address), {})
        taken = addresses.get(denial.address)
        if taken is None or (taken.first_s > denial.sent_s and taken.message != denial.message):
            return
        del addresses[denial.address]
        self._taken_count -= 1
        if taken.message != denial.message and not denial.proof:
            self._proofs.append(build_denial_fact(replace(denial, proof=taken.message)))


def build_denial_fact(denial: Denial) -> Fact:
    """Build the fact of a denial. One with a proof replaces one without."""
    key = f"{denial.message} {denial.address}"
    return Fact(DENIAL_KIND, key, float(bool(denial.proof)), denial.sent_s + EVIDENCE_S, encode_body(denial))


def get_domain(address: str) -> str:
    """Return the domain of a canonical address."""
    return address.rpartition("@")[2]


def _find_beginning(denied_s: Sequence[float], passed_s: Sequence[float]) -> float | None:
    """Return the time since which the denials, newest first, outnumber the passes most. None if they are too few."""
    since_s = None
    lead_max = 0
    for denied_count, at_s in enumerate(denied_s, 1):
        passed_count = _count_since(passed_s, at_s)
        if denied_count + passed_count >= ADDRESSES_MIN and denied_count - passed_count >= max(1, lead_max):
            lead_max = denied_count - passed_count
            since_s = at_s
    return since_s


def _count_since(sorted_s: Sequence[float], since_s: float) -> int:
    return len(sorted_s) - bisect_left(sorted_s, since_s)
