"""Keeps the addresses that get no mail, and decides when refusals at RCPT add one. This module does no I/O.

An address is suppressed by a verified report, by an operator, or by its second refusal. The first refusal is a
*strike*, which all nodes learn, since the next message may leave from any of them. All times are Unix times.
"""

from __future__ import annotations

import contextlib
import enum
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from router.addresses import canonical_address
from smtp_edge.envelope import Recipient
from smtp_edge.features.feedback.journal import Fact
from smtp_edge.features.feedback.traffic import Traffic
from smtp_edge.reply import Reply

KIND = "address"
STRIKE_KIND = "strike"
ADDRESSES_MAX = 1_000_000
"""The most suppressed addresses. No further one is added until some have expired or are removed."""
STRIKES_MAX = 100_000
STRIKE_S = 8 * 86400.0
"""How long a first refusal is remembered. This covers mail that is sent once a week."""


class Origin(enum.StrEnum):
    """Why an address is suppressed. The values are stored, and operators see them."""

    BOUNCE = "bounce"
    REFUSAL = "refusal"
    COMPLAINT = "complaint"
    OPERATOR = "operator"


_DEAD = Reply(550, "the address is suppressed, because earlier mail has shown that it does not exist", "5.1.1")
REPLIES: Mapping[Origin, Reply] = {
    Origin.BOUNCE: _DEAD,
    Origin.REFUSAL: _DEAD,
    Origin.COMPLAINT: Reply(550, "the address is suppressed, because its owner has reported mail as spam", "5.7.1"),
    Origin.OPERATOR: Reply(550, "the address is suppressed by an operator", "5.7.1"),
}
"""The reply with which mail to a suppressed address bounces."""


class Entry(msgspec.Struct, frozen=True):
    """Why one address is suppressed. The names of the fields are stored."""

    origin: Origin
    by: str
    """The exit that has reported or refused the address, or the operator's name."""
    reason: str


class Strike(msgspec.Struct, frozen=True, gc=False):
    """A refusal that clearly says that an address does not exist. The names of the fields are stored."""

    message: str
    """The origin of the refused message, which is the same at all nodes."""
    at_s: float


class _Suppressed(msgspec.Struct, frozen=True, gc=False):
    """What is kept in memory of an entry."""

    origin: Origin
    version: float
    expires_s: float


def decode_entry(fact: Fact) -> Entry | None:
    """Return the entry in a fact, or None if it is withdrawn or unreadable."""
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.json.decode(fact.body, type=Entry)
    return None


class Suppression:
    """The suppressed addresses that one node knows. Its changes are facts, which take effect with `apply`."""

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._addresses: dict[str, _Suppressed] = {}
        self._removed: dict[str, Fact] = {}
        """The facts that have withdrawn entries, by address. A new entry must be later."""
        self._strikes: dict[str, Strike] = {}
        self._strikes_by_domain: Counter[str] = Counter()

    def __len__(self) -> int:
        return len(self._addresses)

    def has(self, address: str, now_s: float) -> bool:
        """Return True if a canonical address is suppressed."""
        return address in self._addresses and now_s < self._addresses[address].expires_s

    def find_bars(self, recipients: Sequence[Recipient], now_s: float) -> dict[Recipient, Reply]:
        """Return the recipients who are suppressed, each with the reply for its bounce."""
        bars = {}
        for recipient in recipients:
            known = self._addresses.get(canonical_address(recipient.address))
            if known is not None and now_s < known.expires_s:
                bars[recipient] = REPLIES[known.origin]
        return bars

    def plan_entry(self, address: str, entry: Entry, for_s: float, now_s: float) -> list[Fact]:
        """Return the fact that suppresses an address, unless the list is full. Only an operator replaces an entry."""
        is_kept = self.has(address, now_s) and entry.origin is not Origin.OPERATOR
        if is_kept or for_s <= 0 or len(self._addresses) >= ADDRESSES_MAX:
            return []
        body = msgspec.json.encode(entry).decode()
        return [Fact(KIND, address, self._choose_version(address, now_s), now_s + for_s, body)]

    def plan_removal(self, address: str, now_s: float) -> list[Fact]:
        """Return the facts that end the suppression of an address, and forget its strike."""
        if not self.has(address, now_s):
            return []
        version = self._choose_version(address, now_s)
        expires_s = self._addresses[address].expires_s  # until then, a node that was down could bring the entry back
        return [Fact(KIND, address, version, expires_s), Fact(STRIKE_KIND, address, version, now_s + STRIKE_S)]

    def plan_refusal(self, address: str, strike: Strike, hop_id: str, entry: Entry, for_s: float) -> list[Fact]:
        """Return the facts that follow when an exit says at RCPT that an address does not exist."""
        first = self._strikes.get(address)
        if first is None and len(self._strikes) < STRIKES_MAX and for_s > 0:
            body = msgspec.json.encode(strike).decode()
            return [Fact(STRIKE_KIND, address, strike.at_s, strike.at_s + STRIKE_S, body)]
        if first is None or first.message == strike.message or not self._is_alone(address, hop_id, first.at_s):
            return []
        return self.plan_entry(address, entry, for_s, strike.at_s)

    def _is_alone(self, address: str, hop_id: str, since_s: float) -> bool:
        """Return True if an exit has shown since a time that it does not refuse the whole domain of an address.

        If no other address of the domain is known, it is enough that the exit has taken other mail.
        """
        domain = _get_domain(address)
        if self._traffic.knows(domain) or self._strikes_by_domain[domain] > 1:
            return self._traffic.has_taken((hop_id, domain), since_s)
        return self._traffic.has_taken_any(hop_id, since_s)

    def apply(self, fact: Fact) -> None:
        """Take a fact about a suppressed address."""
        self._addresses.pop(fact.key, None)
        self._removed.pop(fact.key, None)
        if (entry := decode_entry(fact)) is not None:
            self._addresses[fact.key] = _Suppressed(entry.origin, fact.version, fact.expires_s)
        else:
            self._removed[fact.key] = fact

    def apply_strike(self, fact: Fact) -> None:
        """Take a fact about a strike."""
        self._drop_strike(fact.key)
        with contextlib.suppress(msgspec.DecodeError):
            self._strikes[fact.key] = msgspec.json.decode(fact.body, type=Strike)
            self._strikes_by_domain[_get_domain(fact.key)] += 1

    def prune(self, now_s: float) -> None:
        """Free the memory of what has expired."""
        for address in [address for address, known in self._addresses.items() if known.expires_s <= now_s]:
            del self._addresses[address]
        for address in [address for address, strike in self._strikes.items() if strike.at_s + STRIKE_S <= now_s]:
            self._drop_strike(address)
        self._removed = {address: fact for address, fact in self._removed.items() if now_s < fact.expires_s}

    def _drop_strike(self, address: str) -> None:
        if self._strikes.pop(address, None) is not None:
            domain = _get_domain(address)
            self._strikes_by_domain[domain] -= 1
            if not self._strikes_by_domain[domain]:
                del self._strikes_by_domain[domain]

    def _choose_version(self, address: str, now_s: float) -> float:
        """Return a version that is later than the known one, even if this node's clock is behind."""
        known = self._addresses.get(address) or self._removed.get(address)
        return now_s if known is None else max(now_s, known.version + 0.001)


def _get_domain(address: str) -> str:
    return address.rpartition("@")[2]
