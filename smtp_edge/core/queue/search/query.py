"""Turns what an operator types, such as `*.example.org` or a Message-ID, into patterns that find mail.

Case is ignored, `*` stands for any text and `?` for one character. Each pattern also has a *needle*: plain text that
every match contains, with which SQL rules out most mail before the pattern itself is tried.

    typed as sender or recipient    matches
    ann@example.org                 this address, also if it is quoted or its domain is written in another way
    @example.org                    every address at this domain, but not at its subdomains
    .example.org, *.example.org     every address at its subdomains
    ann@                            this local part at any domain
    example.org, ann                a domain or a local part
    <>                              the null sender of bounces

`selection.py` is the stricter counterpart for commands that change mail.
"""

import enum
import fnmatch
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, assert_never

import msgspec

from router.addresses import canonical_address, canonical_domain, fold_text, list_spellings
from smtp_edge.core.queue.search.selection import NULL_SENDER, Selection
from smtp_edge.envelope import Original

COPIES_MAX = 20
"""Of a message with more deliveries, such as a post to a list, a search for a recipient shows only that one's."""
NEEDLE_MIN = 12
"""A needle is shortened for speed only if this many characters remain, so that it still rules out most mail."""
_WILDCARDS = re.compile(r"[*?]+")
_QUEUE_ID = re.compile(r"[0-9A-Za-z]{12,20}")
_IN_BRACKETS = re.compile(r"<([^<>]+)>$")
_QUEUED_AS = re.compile(r"\bqueued as (\S+)", re.IGNORECASE)
_NAMED_ADDRESS = re.compile(r"<[^<>]*@[^<>]*>[,;]?$")
_ADDRESS_END = re.compile(r"""(@[^\s,;"]*)\s*[,;]""")
_PREFIXES = {"from": "senders", "to": "recipients", "subject": "subjects"}
"""The prefixes with which mail programs limit a word to one field, as in `from:ann`."""
_REPLY_WORDS = re.compile(r"""[^\s<>\[\](),;:="']+""")


class Field(enum.StrEnum):
    """The parts of a message in which a search looks."""

    SENDER = "senders"
    RECIPIENT = "recipients"
    MESSAGE_ID = "message_ids"
    QUEUE_ID = "queue_ids"
    SUBJECT = "subjects"
    CLIENT = "clients"
    REPLY = "replies"


class Status(enum.StrEnum):
    """What has become of a recipient at one node, in the words of people who look for mail."""

    WAITING = "waiting"
    HELD = "held"
    DELIVERED = "delivered"
    BOUNCED = "bounced"
    BOUNCED_LATER = "bounced-later"
    """An exit has accepted the message, and a report says that it failed afterwards."""
    COMPLAINED = "complained"
    REMOVED = "removed"
    REFUSED = "refused"
    PASSED = "passed"
    """Another node has the message."""
    EXPANDED = "expanded"
    """A list or an alias has replaced the message with new ones."""


class Searchable(msgspec.Struct, gc=False):
    """The facts by which a message or a refusal is found. They are decoded from the JSON document of its row."""

    sender: str = ""
    recipients: list[list[Any]] = []
    """A list for each recipient, which begins with the address."""
    client: str = ""
    message_id: str = ""
    subject: str = ""
    body_type: str = ""
    queue_ids: tuple[str, ...] = ()
    replies: tuple[str, ...] = ()
    original: Original | None = None
    """The addresses that the client gave, if they have been changed."""


def list_values(field: Field, mail: Sequence[Searchable]) -> list[str]:
    """Return the texts of one field of these messages in lower case. A pattern must match one of them as a whole."""
    match field:
        case Field.SENDER:
            return _spell(_list_senders(mail))
        case Field.RECIPIENT:
            return _spell(_list_recipients(mail))
        case Field.MESSAGE_ID:
            return [item.message_id.strip("<>").lower() for item in mail]
        case Field.QUEUE_ID:
            return [queue_id.lower() for item in mail for queue_id in item.queue_ids]
        case Field.SUBJECT:
            return [fold_text(item.subject) for item in mail if item.subject]
        case Field.CLIENT:
            return fold_text(" ".join({item.client for item in mail})).split()
        case Field.REPLY:
            return _list_replies(mail)
        case _:
            assert_never(field)


def _list_senders(mail: Sequence[Searchable]) -> list[str]:
    """Return the senders of these messages, followed by those that their clients gave, if they were changed."""
    given = [item.original.sender or NULL_SENDER for item in mail if item.original]
    return [item.sender or NULL_SENDER for item in mail] + given


def _list_recipients(mail: Sequence[Searchable]) -> list[str]:
    """Return the recipients of these messages, followed by those that their clients gave, if they were changed."""
    # The targets of an alias are in a new message, which is reached through the one that has the alias.
    firsts = [item.original for item in mail if item.original and not item.original.key]
    given = [address for original in firsts for address, _ in original.recipients]
    return [str(packed[0]) for item in mail for packed in item.recipients if packed] + given


def list_aliases(mail: Sequence[Searchable]) -> list[str]:
    """Return the addresses from which the recipients of these messages came, by which `queue` selects them too."""
    return _spell([address for item in mail if item.original for address, _ in item.original.recipients])


def _list_replies(mail: Sequence[Searchable]) -> list[str]:
    """Return the replies that these messages got, in lower case, followed by each of their words."""
    replies = [fold_text(reply) for item in mail for reply in item.replies]
    return replies + [word.rstrip(".") for reply in replies for word in _REPLY_WORDS.findall(reply)]


def _spell(addresses: list[str]) -> list[str]:
    """Return all spellings of the addresses in lower case, such as both forms of an international domain."""
    together = "".join(addresses)
    if together.isascii() and '"' not in together and ":" not in together:  # nearly always
        return list(map(str.lower, addresses))
    return [spelling for address in addresses for spelling in list_spellings(address)]


@dataclass(frozen=True, slots=True)
class Pattern:
    """A pattern for the values of one field."""

    field: Field
    expression: re.Pattern[str]
    needle: str
    """Text that a matching value contains if a line feed is put before and after the value."""


Condition = tuple[Pattern, ...]
"""Alternative patterns, of which one must match."""


def matches_recipient(condition: Condition, addresses: list[str]) -> bool:
    """Return True if one of these addresses meets a condition on recipients."""
    return any(pattern.expression.match(spelling) for pattern in condition for spelling in _spell(addresses))


@dataclass(frozen=True, slots=True)
class AttemptFilter:
    """The conditions for one attempt at an exit, of which a message must have had at least one."""

    providers: tuple[str, ...] = ()
    """The names of smart hosts in lower case, or `mx` for all MX hosts. Without any, every exit counts."""
    since_at: datetime | None = None
    until_at: datetime | None = None
    slower_s: float = 0.0
    """The attempt ended more than this long after the first node accepted the message."""
    failed: bool = False


@dataclass(frozen=True, slots=True)
class Query:
    """The conditions of a search. Mail must meet all of them, and an empty field is no condition."""

    conditions: tuple[Condition, ...] = ()
    names: tuple[str, ...] = ()
    """Queue ids of this node, or origins (`NODE_ID/QUEUE_ID`)."""
    statuses: frozenset[Status] = frozenset()
    since_at: datetime | None = None
    """Selects mail that arrived at this node at or after this time."""
    until_at: datetime | None = None
    attempt: AttemptFilter | None = None
    addresses: frozenset[str] = frozenset()
    """Canonical addresses, of which one must be a recipient. Unlike patterns, thousands cost no more than one."""

    @property
    def reads_replies(self) -> bool:
        """True if some condition looks at the replies of next hops."""
        return any(pattern.field is Field.REPLY for condition in self.conditions for pattern in condition)

    def matches(self, mail: Searchable) -> bool:
        """Return True if a message meets `conditions` and `addresses`. The other fields are not checked."""
        if self.addresses and self.addresses.isdisjoint(canonical_address(str(item[0])) for item in mail.recipients):
            return False
        for condition in self.conditions:
            for pattern in condition:
                if any(map(pattern.expression.match, list_values(pattern.field, (mail,)))):
                    break
            else:
                return False
        return True


def build_condition(field: Field, texts: Iterable[str]) -> Condition:
    """Build the condition that a field matches one of the typed texts."""
    if field in (Field.SENDER, Field.RECIPIENT):
        texts = [address for text in texts for address in _split_addresses(text)]
    return tuple(pattern for text in texts for pattern in _build_patterns(field, text.strip()))


def build_rough_query(selection: Selection) -> Query:
    """Build a query that every message meets whose addresses a selection names. Other messages may meet it too."""
    needles = (
        (Field.SENDER, [canonical_address(sender) for sender in selection.senders]),
        (Field.RECIPIENT, [canonical_address(recipient) for recipient in selection.recipients]),
        (Field.RECIPIENT, [canonical_domain(domain) for domain in selection.domains]),
    )
    return Query(
        tuple(
            tuple(Pattern(field, re.compile(f".*{re.escape(text)}"), text) for text in texts)
            for field, texts in needles
            if texts
        )
    )


def split_words(line: str) -> list[str]:
    """Split a typed line into words. A pasted `Ann Lee <ann@example.org>` or `250 Ok: queued as ID` is one word."""
    line = line.strip()
    return [line] if _NAMED_ADDRESS.search(line) or _QUEUED_AS.search(line) else line.split()


def split_prefix(word: str) -> tuple[Field | None, str]:
    """Return the field that a word such as `from:ann` names, or None, and the text to search for."""
    prefix, _, rest = word.partition(":")
    if prefix.lower() in _PREFIXES and rest.strip():
        return Field(_PREFIXES[prefix.lower()]), rest
    if queued := _QUEUED_AS.search(word):
        word = queued[1]
    return None, word.strip().rstrip(",;") or word


def build_word_condition(word: str) -> Condition:
    """Build the condition for a word that the operator has typed without saying which field it belongs to."""
    named, word = split_prefix(word)
    if named is not None:
        return build_condition(named, [word])
    fields = [Field.SENDER, Field.RECIPIENT, Field.MESSAGE_ID, Field.SUBJECT, Field.CLIENT]
    if _QUEUE_ID.fullmatch(word):
        fields.append(Field.QUEUE_ID)
    patterns = [pattern for field in fields for pattern in _build_patterns(field, word.strip())]
    whole_word = fold_text(_remove_brackets(word.strip()))  # `ann` must not find every reply that says "cannot"
    return (*patterns, _build_pattern(Field.REPLY, whole_word))


def _build_patterns(field: Field, text: str) -> list[Pattern]:
    """Build the alternative patterns for a text that was typed for one field. See the module's docstring."""
    if field in (Field.SUBJECT, Field.REPLY):
        return [_build_pattern(field, f"*{' '.join(fold_text(text).split())}*")]
    text = _remove_brackets(text)
    if field not in (Field.SENDER, Field.RECIPIENT):
        return [_build_pattern(field, fold_text(text))]
    if text in ("", NULL_SENDER):
        return [_build_pattern(field, NULL_SENDER)]
    text = text.removeprefix("mailto:")
    if "@" not in text:
        names = {canonical_domain(text), fold_text(text)}
        names = {f"*{name}" if name.startswith(".") else name for name in names}
        return [_build_pattern(field, name, f"*@{name}", f"{name}@*") for name in sorted(names)]
    local, _, domain = text.rpartition("@")
    if not domain or domain.startswith("."):
        domain = f"*{domain}"
    address = f"{local or '*'}@{domain}"
    return [_build_pattern(field, spelling) for spelling in list_spellings(address)]


def _split_addresses(text: str) -> list[str]:
    """Split a list of addresses at the commas and semicolons that follow an address, as in a To header."""
    return [part for part in _ADDRESS_END.sub("\\1\n", text).split("\n") if part.strip()] or [text]


def _remove_brackets(text: str) -> str:
    """Return the address of `<ann@example.org>` or `Ann <ann@example.org>`, and any other text unchanged."""
    match = _IN_BRACKETS.search(text)
    return match[1] if match else text


def _build_pattern(field: Field, glob: str, *longer: str) -> Pattern:
    """Build a pattern from alternative globs. The `longer` ones must contain the first."""
    expression = "|".join(fnmatch.translate(text.replace("[", "[[]")) for text in (glob, *longer))
    pieces = _WILDCARDS.split(glob if longer or field is Field.REPLY else f"\n{glob}\n")
    if field is Field.REPLY:  # replies are searched as they are stored, and SQL ignores the case of ASCII only
        pieces = [part for piece in pieces for part in re.split(r"[^ -~]+", piece)]
    needle = max(pieces, key=len).replace("\0", "?")
    rest = needle.lstrip("0123456789")  # SQL stops wherever the first character occurs, and digits are frequent
    return Pattern(field, re.compile(expression), rest if len(rest) >= NEEDLE_MIN else needle)
