"""Selects the recipients of queued mail by id, class, address, sender, login, client, state, hold and age.

A recipient must meet one condition of each kind that is given: `--domain a.example --domain b.example --older 1h`
selects mail to either domain that is an hour old. A delivery is selected if one of its recipients is. The address
of an alias or a list selects the recipients that came from it.
`Selection.where` narrows the search in SQL, and `Selection.matches` makes the exact decision.
"""

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from router.addresses import canonical_address, canonical_domain, split_address
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.values.sender_names import SenderNames
from smtp_edge.core.queue.entry import EVENTS_BODY_TYPE, Claim, DeliveryState, Key, to_us
from smtp_edge.core.queue.wait import Hold
from smtp_edge.envelope import Recipient

UNFINISHED = tuple(state for state in DeliveryState if not state.final)
NULL_SENDER = "<>"
END = "~"
"""A position after every queue id."""
_OTHER_SPELLINGS = ("%\\\\u%", '%\\\\"%', "%@[ipv6:%")
"""LIKE patterns for JSON with an address that may not be canonical: one with Unicode, quotes or an IPv6 address."""


@dataclass(slots=True)
class PlannedMessage:
    """The recipients of one message that a plan has shown, as the digests of their addresses (`digest_address`)."""

    last_copy: int
    """The highest number of a delivery when the plan was made. Later ones were split off, from any of the others."""
    by_copy: dict[int, set[int]] = field(default_factory=dict)
    everybody: set[int] = field(default_factory=set)

    def add(self, copy: int, digests: Collection[int]) -> None:
        self.by_copy[copy] = set(digests)
        self.everybody.update(digests)

    def has(self, copy: int, address: str) -> bool:
        return digest_address(address) in (self.everybody if copy > self.last_copy else self.by_copy.get(copy, ()))


@dataclass(frozen=True, slots=True)
class Selection:
    """The conditions by which an operator selects deliveries. An empty field is no condition."""

    queue_ids: tuple[str, ...] = ()
    """Queue ids of this node, or origins (`NODE_ID/QUEUE_ID`)."""
    class_ids: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()
    """Domains of recipients in lower case; `.example.org` means all its subdomains."""
    senders: tuple[str, ...] = ()
    """The senders to select. Each is an address, `@domain`, or `<>` for the null sender of bounces."""
    states: tuple[DeliveryState, ...] = ()
    """The delivery states to select. If there are none, all states that are not final are selected."""
    before_at: datetime | None = None
    """Selects mail that the first node accepted before this time."""
    after_at: datetime | None = None
    recipients: tuple[str, ...] = ()
    """The recipients to select. Each is an address or `@domain`, in lower case."""
    message_ids: tuple[str, ...] = ()
    """Values of the Message-ID field, with their angle brackets."""
    in_doubt_hop: str = ""
    """Selects mail that this next hop may have accepted without its reply arriving."""
    hold: Hold | None = None
    """Selects deliveries that have a hold with this holder and name, or with any name if this one has none."""
    submitters: tuple[SenderNames, ...] = ()
    """Sets of logins or clients. Each must cover whoever has given the message to the cluster."""
    keys: frozenset[Key] = frozenset()
    """Selects single deliveries of the messages in `queue_ids`."""
    planned: Mapping[str, PlannedMessage] | None = None
    """The selected recipients of each message in `queue_ids`."""
    planned_damaged: tuple[str, ...] = ()
    """The messages whose unreadable deliveries belong to the plan too."""
    only_mail: bool = False
    """Leaves out the entries with delivery events."""
    only_untraced: bool = False
    """Selects only mail to the targets of aliases that does not say from which alias each came."""
    end_id: str = END
    """Selects mail whose queue id is below this one."""

    @property
    def everything(self) -> bool:
        """True if the selection has no conditions."""
        return self == Selection()

    @property
    def names_recipients(self) -> bool:
        """True if the selection may cover only some of the recipients of a delivery."""
        return bool(self.domains or self.recipients or self.planned)

    @property
    def addresses(self) -> list[str]:
        """The whole addresses among `recipients`, each of which may be an alias."""
        return [wanted for wanted in self.recipients if not wanted.startswith("@")]

    def matches(self, claim: Claim) -> bool:
        """Return True if a delivery that the SQL from `where` has found really meets the conditions."""
        entry = claim.entry
        if not all(names.find_any(entry.written_by.user, [""], entry.client_address) for names in self.submitters):
            return False
        if self.keys and claim.key not in self.keys:
            return False
        if self.names_recipients and not self.divide(claim)[0]:
            return False
        return self.has_sender(claim.entry.envelope.sender)

    def has_sender(self, address: str) -> bool:
        return not self.senders or any(_matches_address(address, wanted) for wanted in self.senders)

    def has_recipient(self, key: Key, address: str, sources: Sequence[str] = ()) -> bool:
        """Return True if the conditions on recipients hold for a recipient that came from the addresses `sources`."""
        queue_id, copy = key
        if self.planned is not None and not (queue_id in self.planned and self.planned[queue_id].has(copy, address)):
            return False
        if self.domains and not self._has_domain(address):
            return False
        if any(_matches_address(source, wanted) for source in sources for wanted in self.addresses):
            return True
        return not self.recipients or any(_matches_address(address, wanted) for wanted in self.recipients)

    def divide(self, claim: Claim) -> tuple[tuple[Recipient, ...], tuple[Recipient, ...]]:
        """Return the selected recipients of a delivery, and its others."""
        if not self.names_recipients:
            return claim.delivery.recipients, ()
        selected: list[Recipient] = []
        others: list[Recipient] = []
        original = claim.entry.original
        sources = original.trace_back() if original and self.recipients else {}
        for recipient in claim.delivery.recipients:
            is_selected = self.has_recipient(claim.key, recipient.address, sources.get(recipient.address, ()))
            (selected if is_selected else others).append(recipient)
        return tuple(selected), tuple(others)

    def narrow(self, claim: Claim) -> Claim:
        """Return a selected delivery as it would be without the recipients that are not selected."""
        selected, others = self.divide(claim)
        return claim.narrow(selected) if others else claim

    def _has_domain(self, address: str) -> bool:
        domain = canonical_domain(split_address(address)[2])
        selected = map(canonical_domain, self.domains)
        return any(domain == wanted or (wanted[:1] == "." and domain.endswith(wanted)) for wanted in selected)

    def where(self, with_targets: Sequence[str] = ()) -> tuple[str, list[Any]]:
        """Build an SQL condition on `delivery d`, with its values. The caller selects the `queue_ids`.

        It may select too much, but misses nothing. `with_targets` are the messages that `where_source` has found.
        """
        parts: list[str] = [_one_of("d.state", self.states or UNFINISHED)]
        values: list[Any] = [state.value for state in self.states or UNFINISHED]
        if self.class_ids:
            parts.append(_one_of("d.class_id", self.class_ids))
            values += self.class_ids
        if self.hold is not None:
            parts.append("instr(d.holds, ?) > 0")
            values.append(_encode_hold_key(self.hold))
        if self.only_mail:
            mark = "SELECT instr(document, ?) FROM entry WHERE queue_id = d.queue_id"
            parts.append(f"(d.class_id != ? OR ({mark}) = 0)")  # the class spares reading most entries
            values += [EVENTS_CLASS, f'"body_type":"{EVENTS_BODY_TYPE}"']
        if self.in_doubt_hop:
            parts.append("d.in_doubt_hop = ?")
            values.append(self.in_doubt_hop)
        if self.before_at is not None:
            parts.append("d.received_at < ?")
            values.append(to_us(self.before_at))
        if self.after_at is not None:
            parts.append("d.received_at > ?")
            values.append(to_us(self.after_at))
        addresses, patterns = _match_patterns("d.recipients", self._list_recipient_patterns())
        if with_targets:
            addresses = [f"({' AND '.join(addresses)} OR {_one_of('d.queue_id', tuple(with_targets))})"]
        return " AND ".join([*parts, *addresses]), [*values, *patterns, *with_targets]

    def where_source(self) -> tuple[str, list[str]]:
        """Build an SQL condition on `entry`, with its values, that recipients may have come from one of `addresses`."""
        sources = [f'%["{_quoted(canonical_address(address))}",[%' for address in self.addresses]
        patterns = [f'%"original":{pattern}' for pattern in (*sources, *_OTHER_SPELLINGS)]
        (condition,), values = _match_patterns("document", iter([patterns]))
        return condition, values

    def where_entry(self) -> tuple[str, list[str]]:
        """Build the further SQL condition on the table `entry`, with its values. It is empty if there is none."""
        parts, patterns = _match_patterns("document", self._list_document_patterns())
        return " AND ".join(parts), patterns

    def _list_recipient_patterns(self) -> Iterator[list[str]]:
        if self.domains:
            patterns = [f"%{_quote_domain(canonical_domain(domain))}%" for domain in self.domains]
            yield [*patterns, *_OTHER_SPELLINGS]
        if self.recipients:
            patterns = [f"%{_quoted(canonical_address(recipient))}%" for recipient in self.recipients]
            yield [*patterns, *_OTHER_SPELLINGS]

    def _list_document_patterns(self) -> Iterator[list[str]]:
        if self.senders and NULL_SENDER not in self.senders:  # no pattern finds the null sender
            patterns = [f"%{_quoted(canonical_address(sender))}%" for sender in self.senders]
            yield [*patterns, *_OTHER_SPELLINGS]
        if self.message_ids:
            yield [f"%{_quoted_pair('message_id', message_id)}%" for message_id in self.message_ids]


def digest_address(address: str) -> int:
    """Compute the 64-bit number by which a plan names one recipient of a message."""
    return int.from_bytes(hashlib.blake2b(address.encode("utf-8", "surrogatepass"), digest_size=8).digest())


def _match_patterns(column: str, conditions: Iterator[list[str]]) -> tuple[list[str], list[str]]:
    """Build SQL conditions, with their values, that a JSON column matches one LIKE pattern of each list."""
    parts = []
    values = []
    for patterns in conditions:
        alternatives = [f"{column} LIKE ? ESCAPE '\\'"] * len(patterns)
        parts.append(f"({' OR '.join(alternatives)})")
        values += patterns
    return parts, values


def _one_of(column: str, values: tuple[object, ...]) -> str:
    return f"{column} IN ({', '.join('?' * len(values))})"


def _quote_domain(domain: str) -> str:
    """Return how an address at a domain ends, escaped for LIKE. `.example.org` stands for its subdomains."""
    return _quoted(domain if domain.startswith(".") else f"@{domain}")


def _matches_address(address: str, wanted: str) -> bool:
    """Return True if an address is `wanted`, which is an address, `@domain` or `<>`."""
    if wanted == NULL_SENDER:
        return not address
    if wanted.startswith("@"):
        return canonical_address(address).endswith(canonical_address(wanted))
    return canonical_address(address) == canonical_address(wanted)


def _quoted(text: str) -> str:
    """Encode text as it appears in a JSON document, escaped for LIKE."""
    return _escape(json.dumps(text)[1:-1])


def _quoted_pair(key: str, text: str) -> str:
    """Encode a key and its text as they appear in a JSON document, escaped for LIKE."""
    return _escape(f"{json.dumps(key)}:{json.dumps(text)}")


def _escape(plain: str) -> str:
    return plain.replace("\\", "\\\\").replace("%", "\\%").replace("_", "\\_")


@dataclass(frozen=True, slots=True, order=True)
class SearchPosition:
    """The key of the last delivery on a page of search results. The next page begins after it."""

    queue_id: str = ""
    copy: int = -1


FIRST = SearchPosition()


@dataclass(frozen=True, slots=True)
class SearchPage:
    """One page of deliveries. The next page begins after the position `after`, which is None on the last page."""

    found: tuple[Claim, ...]
    after: SearchPosition | None


@dataclass(frozen=True, slots=True)
class SelectedPage:
    """What is needed to count a page of selected deliveries. Each list has an item for each delivery, in one order."""

    keys: Sequence[Key]
    states: Sequence[str]
    recipients: Sequence[Sequence[str]]
    """The selected addresses."""
    other_recipients: Sequence[int]
    """The numbers of recipients that are not selected."""
    after: SearchPosition | None
    """The position after which the next page begins, or None on the last page."""


@dataclass(frozen=True, slots=True)
class Damaged:
    """A delivery whose rows or files cannot be read."""

    queue_id: str
    copy: int
    class_id: str
    received_at: datetime
    reason: str


def _encode_hold_key(hold: Hold) -> str:
    """Return the text that the column `holds` contains if it has a hold with this holder and name."""
    return json.dumps([hold.holder, hold.name] if hold.name else [hold.holder], separators=(",", ":"))[:-1] + ","
