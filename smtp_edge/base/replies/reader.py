"""Reads what a negative SMTP reply is about, from its words, its status code and the command that it answers.

The first of these that fits decides:

    1  the operator's `[[reply]]` entries, in the order of the file
    2  the entries in `table.toml`, beside this module
    3  the enhanced status code (RFC 3463), together with the stage
    4  a code that is given for a malformed address or message (`syntax_errors`)
    5  otherwise the reply is about `unknown`

A reading can be wrong. `router.refusals` corrects it by what happens to other mail.
"""

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files

from router.reading import ABOUT_A_LIMIT, ABOUT_THE_MESSAGE, About, Reading, Stage
from smtp_edge.base.replies.denials import names_full_mailbox, only_seems_to_deny
from smtp_edge.base.replies.phrases import Phrase, extract_words, list_mailboxes, remove_echo
from smtp_edge.base.replies.syntax_errors import is_about_address_syntax, is_about_message_syntax
from smtp_edge.config.sections.replies import ReplySettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.reply import TEXT_MAX, Reply

DAY_S = 86400.0
UNITS_S = {"sec": 1.0, "min": 60.0, "hou": 3600.0, "hr": 3600.0, "day": DAY_S, "wee": 7 * DAY_S, "mon": 30 * DAY_S}
"""The length of each unit of time in seconds, by the first letters of its name."""
NAMED_MAX_S = 31 * DAY_S
"""A longer period or wait in a reply is cut to this length."""
SUGGESTED_WORDS_MAX = 8

_UNIT = r"(sec(?:ond)?|min(?:ute)?|hour|hr|day|week|month)s?\b"
_WAIT = re.compile(rf"\b(?:again|retry|wait|resets?)(?: later)?(?: in| after| for)? (?:(\d{{1,9}}) ?|an? |one ){_UNIT}")
_PERIOD = re.compile(
    r"\b(?:(?:per|an?|one|this|the|every|each|last|in|within|messages|mails|emails|recipients) "
    r"|(?=\d+ ?(?:hour|hr))|(?=\w+ (?:limit|quota)\b))"
    rf"(?:(\d{{1,9}}) ?)?{_UNIT}"
)
_PERIOD_WORDS = {"hourly": 3600.0, "daily": DAY_S, "today": DAY_S, "tomorrow": DAY_S, "24h": DAY_S}
_PERIOD_WORDS |= {"weekly": 7 * DAY_S, "monthly": 30 * DAY_S}
_OF_RECIPIENT = re.compile(r"recipient|unsubscrib|suppress|full|quota")
_FROM_ADDRESS = re.compile(r"\bfrom[=: ]{1,3}\S+", re.IGNORECASE)
"""Matches where a reply only says whom the message is from."""
_STATUS_IN_TEXT = re.compile(r"^#?[45]\.(\d{1,3}\.\d{1,3})\b(?!\.\d)|\(#[45]\.(\d{1,3}\.\d{1,3})\)")
"""Matches a status code that is not where RFC 2034 puts it, or whose first digit differs from that of the reply."""


@dataclass(frozen=True, slots=True)
class ReplyContext:
    """Who has given a reply, and to which message. The default is a smart host, and nothing known of the message."""

    from_destination: bool = False
    """True for an MX host or an LMTP server."""
    host: str = ""
    """The configured name of a smart host."""
    addresses: Sequence[str] = ()
    """The sender and the recipients. If the reply repeats them or the header, those words are not the server's."""
    header: bytes = b""
    stranger: bool = False
    """True if the message is from a client that may not relay."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A `[[reply]]` entry that is ready to be matched against replies."""

    settings: ReplySettings
    phrases: tuple[Phrase, ...]
    place: str
    """The entry's place in node.toml, such as `reply[0]`; empty for an entry of the shipped table."""
    kind: str = ""
    """`form` or `verdict` for some entries of the shipped table, which explains them."""

    @classmethod
    def build(cls, settings: ReplySettings, place: str = "", kind: str = "") -> Entry:
        """Prepare the phrases of a `[[reply]]` section for matching."""
        return cls(settings, tuple(map(Phrase, settings.text)), place, kind)

    def applies(self, code: int, stage: Stage, context: ReplyContext) -> bool:
        """Return True if the entry is meant for such a reply code, stage and server."""
        entry = self.settings
        return (
            entry.hop in ("any", "mx" if context.from_destination else "host")
            and (not entry.stage or stage in entry.stage)
            and (not entry.hosts or context.host in entry.hosts)
            and entry.class_ in (0, code // 100)
            and not (stage is Stage.CONNECT and (entry.about in ABOUT_THE_MESSAGE or entry.about == "sender"))
        )

    def match(self, words: str, code: int, status: str) -> str:
        """Describe the phrase or status code of this entry that a reply has, or return an empty string."""
        evidence = next((f'"{text}"' for phrase in self.phrases if (text := phrase.find(words))), "")
        if not evidence and status in self.settings.status:
            evidence = f"status {code // 100}.{status}"
        return f"{evidence} of {self.place}" if evidence and self.place else evidence


class ReplyReader:
    """Reads negative replies with the operator's `[[reply]]` entries and the shipped table."""

    def __init__(self, entries: Sequence[ReplySettings] = ()) -> None:
        self._own = tuple(Entry.build(entry, f"reply[{number}]") for number, entry in enumerate(entries))

    def read(self, reply: Reply, stage: Stage, context: ReplyContext) -> Reading:
        """Return what a 4yz or 5yz reply is about.

        Words from the message's header may blame the message, but nothing else.
        """
        text = reply.text[:TEXT_MAX]
        reading = self._read_text(text, reply, stage, context)
        if stage is Stage.DOT and context.header and reading.about not in ABOUT_THE_MESSAGE:
            reading = self._read_text(remove_echo(text, context.header), reply, stage, context)
        words = extract_words(text, context.addresses)
        reading = replace(reading, of_stranger=_is_strangers(reading, context))
        if not (context.from_destination or self.is_operators(reading)):
            reading = _refine(reading, reply, words, context)
        is_full = reading.about is About.RECIPIENT and names_full_mailbox(words, _find_status(reply))
        return replace(reading, names_full_mailbox=is_full)

    def _read_text(self, text: str, reply: Reply, stage: Stage, context: ReplyContext) -> Reading:
        """Read a reply by the first entry that matches `text` or its status code, or else by the status code alone."""
        words = extract_words(text, context.addresses)
        status = _find_status(reply)
        for entry in (*self._own, *load_shipped()):
            if entry.applies(reply.code, stage, context) and (matched := entry.match(words, reply.code, status)):
                return _build_reading(entry, matched, words, reply, stage, context.from_destination)
        about = _read_status(reply.code, status, stage, context.from_destination)
        matched = f"status {reply.code // 100}.{status}" if status else f"code {reply.code}"
        if about is About.UNKNOWN and is_about_address_syntax(reply, stage, words, status):
            about = About.RECIPIENT
            matched = f"code {reply.code}"
        elif about is About.UNKNOWN and is_about_message_syntax(reply, stage, words, status):
            about = About.CONTENT
            matched = '"transaction failed:"'
        return Reading(about, stage, reply.permanent, matched, from_destination=context.from_destination)

    def is_operators(self, reading: Reading) -> bool:
        """Return True if one of the operator's `[[reply]]` entries has led to a reading."""
        return any(reading.matched.endswith(f" of {entry.place}") for entry in self._own)


SHIPPED_READER = ReplyReader()
"""A reader without entries of an operator."""


@cache
def load_shipped() -> tuple[Entry, ...]:
    """Return the entries of the shipped table. The file is read at the first call."""
    table = tomllib.loads(files(__package__).joinpath("table.toml").read_text("utf-8"))
    entries = []
    for keys in table["reply"]:
        kind = keys.pop("kind", "")
        entries.append(Entry.build(parse_section(ReplySettings, keys), kind=kind))
    return tuple(entries)


def suggest_entry(text: str) -> str:
    """Return a `[[reply]]` section for node.toml that matches a reply with this text, or "" if it has no words.

    The phrase is the longest run of words without digits, since those are often different in every reply.
    """
    runs = [run.split() for run in re.split(r"\S*\d\S*", extract_words(text))]
    phrase = " ".join(max(runs, key=len)[:SUGGESTED_WORDS_MAX])
    choices = "or: sender, address, rate, host, content, recipient"
    return phrase and f'[[reply]]\nabout = "account"  # {choices}\ntext = ["{phrase}"]'


def _refine(reading: Reading, reply: Reply, words: str, context: ReplyContext) -> Reading:
    """Add to the shipped table's reading of a smart host's reply whom the reply names, and for whom it speaks."""
    if reading.about is About.RECIPIENT and _names_only_sender(reply, words, context):
        return replace(reading, about=About.SENDER, matched=f"{reading.matched} beside the sender's address")
    denies_address = reading.about is About.RECIPIENT and reading.permanent and not reading.of_stranger
    if denies_address and (doubt := only_seems_to_deny(words, _find_status(reply))):
        reading = replace(reading, about=About.UNKNOWN, matched=doubt)
    if reading.about is About.ACCOUNT and reading.stage is Stage.RCPT:
        return replace(reading, denies_relaying=not {"relay", "relaying"}.isdisjoint(words.split()))
    return _mark_objection(reading, reply, words)


def _names_only_sender(reply: Reply, words: str, context: ReplyContext) -> bool:
    """Return True if a reply quotes the sender's address as the one at fault, and none of the recipients."""
    if not context.addresses or context.stranger:
        return False
    sender, *recipients = (address.lower() for address in context.addresses)
    named = list_mailboxes(_FROM_ADDRESS.sub(" ", reply.text[:TEXT_MAX]))
    if sender not in named or not named.isdisjoint(recipients):
        return False
    return words.startswith("sender") or not _OF_RECIPIENT.search(words)


def _mark_objection(reading: Reading, reply: Reply, words: str) -> Reading:
    """Mark a 5yz reply about a message's form, size or signatures, or without a reason, unless it has a verdict."""
    if reading.of_stranger:
        return reading
    if not reading.permanent:
        hints_at_verdict = reading.about is About.UNKNOWN and "verdict" in _list_kinds(reply, words)
        return replace(reading, hints_at_verdict=hints_at_verdict)
    if reading.about not in (About.CONTENT, About.UNKNOWN):
        return replace(reading, is_objection=reading.about is About.SIZE)
    kinds = _list_kinds(reply, words)
    if is_about_message_syntax(reply, reading.stage, words, _find_status(reply)) and not kinds:
        kinds = {"form"}
    may_be_verdict = reading.about is About.CONTENT and kinds == {""}
    if "verdict" in kinds or may_be_verdict:
        return reading
    return replace(reading, is_objection=True, names_form=reading.about is About.CONTENT and "form" in kinds)


def _list_kinds(reply: Reply, words: str) -> set[str]:
    """Return the kinds of the entries that a reply matches at any stage. Other entries about content give ""."""
    status = _find_status(reply)
    entries = [entry for entry in load_shipped() if entry.kind or entry.settings.about == "content"]
    return {entry.kind for entry in entries if entry.match(words, reply.code, status)}


def _is_strangers(reading: Reading, context: ReplyContext) -> bool:
    """Return True if a stranger's message can have caused a reply.

    That is any reply after the login, unless it is about the number of connections.
    A bounce goes to an address that anybody may have given as the sender, so the reply to its RCPT counts too.
    """
    if reading.stage is Stage.CONNECT or (reading.about is About.CONNECTIONS and not reading.per_session):
        return False
    return context.stranger or (reading.stage is Stage.RCPT and "" in context.addresses)


def _build_reading(
    entry: Entry, matched: str, words: str, reply: Reply, stage: Stage, from_destination: bool
) -> Reading:
    """Build the reading of a reply that matches `entry`, with the period and the wait that its words name."""
    about = About(entry.settings.about)
    period = entry.settings.period
    period_s = 0.0
    wait_s = _count_seconds(_WAIT.search(words))
    if about in ABOUT_A_LIMIT or period:
        period_s = _find_period_s(_WAIT.sub(" ", words)) or UNITS_S.get(period[:3], 0.0)
    is_quota = about is About.RATE and period_s >= DAY_S and not from_destination
    if is_quota and not entry.place:  # an operator's own entry is taken at its word
        about = About.ACCOUNT  # slowing down does not help against a quota that lasts until tomorrow
    return Reading(about, stage, reply.permanent, matched, period_s, wait_s, period == "session", from_destination)


def _find_period_s(words: str) -> float:
    """Return the period of a limit that the words name, as in "per hour" or "daily", or 0 if they name none."""
    named = (_PERIOD_WORDS[word] for word in words.split() if word in _PERIOD_WORDS)
    return _count_seconds(_PERIOD.search(words)) or next(named, 0.0)


def _count_seconds(match: re.Match[str] | None) -> float:
    """Convert a match of an optional number and a unit of time into seconds. No match gives 0."""
    return min(NAMED_MAX_S, int(match[1] or 1) * UNITS_S[match[2][:3]]) if match else 0.0


def _find_status(reply: Reply) -> str:
    """Return the enhanced status code of a reply without its first digit, or an empty string."""
    if reply.status:
        return reply.status[2:]
    match = _STATUS_IN_TEXT.search(reply.text)
    return (match[1] or match[2]) if match else ""


def _read_status(code: int, status: str, stage: Stage, from_destination: bool) -> About:
    """Read a reply by its status code (RFC 3463 section 3).

    Except in its reply to RCPT, a smart host may mean our own mailbox by the subjects "address" and "mailbox".
    """
    subject = status.partition(".")[0]
    if stage is Stage.CONNECT or code == 421:
        return About.HOST
    if status in ("1.7", "1.8") or (stage is Stage.MAIL and subject == "1"):
        return About.SENDER
    if status in ("3.4", "2.3", "5.3"):
        return About.SIZE
    can_mean_recipient = stage is Stage.RCPT or (from_destination and stage is not Stage.MAIL)
    if subject in ("1", "2") and can_mean_recipient:
        return About.RECIPIENT
    if subject == "6":
        return About.CONTENT
    return About.HOST if code < 500 and subject in ("3", "4") else About.UNKNOWN
