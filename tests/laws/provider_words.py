"""Draws the replies with which a provider may report a fault of its own.

Most come from the product's table of replies, so a new entry there is drawn without a change here.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass

from router.reading import ABOUT_THE_MESSAGE, About, Stage
from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.base.replies.reader import Entry, load_shipped
from smtp_edge.config.sections.replies import ReplySettings
from smtp_edge.reply import Reply

UNKNOWN_TEXTS = ("Policy code 23", "Kontingent erschoepft", "Access denied", "Transaction failed")
MISLEADING = (
    "550 Requested action not taken: mailbox unavailable. Sending has failed. Try again later",
    "550 5.1.0 Policy violation",
    "550 5.2.0 Policy violation",
    "550 5.7.1 Mailbox unavailable, please retry later",
)
"""Replies to RCPT that have the stock words or the status of a bad address, and yet deny no address."""
RECIPIENTS_WORDS = "550 Requested action not taken: mailbox unavailable"
"""A reply to RCPT that no node can tell from that to a bad address."""
TAUGHT_TOPICS = sorted(set(About) - ABOUT_THE_MESSAGE - {About.UNKNOWN})
STAGES = (Stage.CONNECT, Stage.MAIL, Stage.DATA, *[Stage.RCPT, Stage.DOT] * 2)


@dataclass(frozen=True)
class Words:
    """What a provider says of its fault, and at which stage."""

    line: str
    stage: Stage
    taught: str = ""
    """What the operator's `[[reply]]` entry says that the reply is about, if there is one."""

    @property
    def reply(self) -> Reply:
        return parse_refusal(self.line)

    @property
    def entries(self) -> tuple[ReplySettings, ...]:
        """The `[[reply]]` sections of the nodes."""
        return (ReplySettings(about=self.taught, text=(self.reply.text,)),) if self.taught else ()

    def __str__(self) -> str:
        return f'"{self.line}" at {self.stage}' + (f", taught as {self.taught}" if self.taught else "")


WORDS_OF_MESSAGE = (
    Words(RECIPIENTS_WORDS, Stage.RCPT),
    Words("550 The account or domain may not exist", Stage.RCPT),
    Words("552 5.2.2 Mailbox full", Stage.RCPT),
    Words("550 This message was classified as SPAM", Stage.DOT),
    Words("554 5.7.1 Message rejected: it contains a blacklisted URL", Stage.DOT),
    Words("554 Transaction failed: Duplicate header", Stage.DOT),
    Words("552 5.3.4 Message too large", Stage.DOT),
)
"""Replies that blame the message, and that a provider with a faulty filter or router gives to all mail."""


def draw_words(rng: random.Random) -> Words:
    match rng.choice([*["table"] * 10, *["unknown"] * 5, *["taught"] * 3, "misleading", "of recipient"]):
        case "table":
            entry = rng.choice(list_own_faults())
            code = {4: 451, 5: 550}.get(entry.settings.class_) or _draw_code(rng)
            stage = rng.choice([stage for stage in STAGES if stage in list_stages(entry)])
            return Words(rng.choice(list(list_lines(entry, code))), stage)
        case "misleading":
            return Words(rng.choice(MISLEADING), Stage.RCPT)
        case "of recipient":
            return Words(RECIPIENTS_WORDS, Stage.RCPT)
        case kind:
            taught = rng.choice([*TAUGHT_TOPICS, *[About.ACCOUNT] * 3]).value if kind == "taught" else ""
            stage = rng.choice(STAGES)
            return Words(f"{_draw_code(rng)} {rng.choice(UNKNOWN_TEXTS)}", stage, taught)


def list_own_faults() -> list[Entry]:
    """Return the entries of the shipped table by which a smart host blames something else than the message."""
    return [
        entry
        for entry in load_shipped()
        if entry.settings.hop != "mx" and entry.settings.about not in ABOUT_THE_MESSAGE and entry.kind != "verdict"
    ]


def list_stages(entry: Entry) -> list[Stage]:
    return [Stage(name) for name in entry.settings.stage] or list(Stage)


def list_lines(entry: Entry, code: int) -> Iterator[str]:
    """Yield replies that match an entry. Each of its words and status codes occurs in one of them."""
    for phrase in entry.settings.text:
        choices = [word.replace("~", "").split("|") for word in phrase.split() if word != "*"]
        for number in range(max(map(len, choices))):
            yield f"{code} {' '.join(words[number % len(words)] for words in choices)}"
    for status in entry.settings.status:
        yield f"{code} {code // 100}.{status} Refused"


def _draw_code(rng: random.Random) -> int:
    return rng.choice([550, 550, 554, 554, 451])
