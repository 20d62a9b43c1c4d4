"""Defines the `[[reply]]` sections of node.toml, which tell the node what a provider's replies are about."""

import re
from collections.abc import Iterator, Sequence
from typing import Annotated, Literal

from msgspec import Meta, field

from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section, show_value

PHRASE_CHARACTERS_MAX = 500
GAPS_MAX = 3
"""Most `*` in one phrase. Each multiplies the time that a failing match can take."""
_STATUS = re.compile(r"(?:[45xX]\.)?([0-9]{1,3}\.[0-9]{1,3})")


def parse_phrase(text: str) -> str:
    """Check a phrase of a `[[reply]]` section, and return it unchanged. Raises ValueError."""
    if len(text) > PHRASE_CHARACTERS_MAX:
        raise ValueError(f"must have at most {PHRASE_CHARACTERS_MAX} characters; a few words of the reply are enough")
    if not any(character.isalnum() for character in text):
        raise ValueError(f"must contain a word of the reply, not {show_value(text)}")
    if text.count("*") > GAPS_MAX:
        raise ValueError(f"must have at most {GAPS_MAX} times *")
    return text


def parse_status(text: str) -> str:
    """Return an enhanced status code without its first digit, such as `7.25` for `5.7.25`. Raises ValueError."""
    match = _STATUS.fullmatch(text.strip())
    if match is None:
        raise ValueError(f'must be an enhanced status code such as "5.7.1", not {show_value(text)}')
    return match[1]


class ReplySettings(Section):
    """[[reply]]: what a provider's refusals are about. The first section that matches is used (docs/refusals.md)."""

    about: Literal[
        "recipient", "content", "size", "sender", "account", "address", "rate", "connections", "host", "unknown"
    ]
    """What the reply is about. `unknown` cancels an entry of the shipped table.

    Example: "account"
    """
    text: tuple[Annotated[str, parse_phrase], ...] = ()
    """Phrases, of which the reply must have one. * = a few words, a|b = either word, word~ = any ending.

    Example: ["policy code 17"]
    """
    status: tuple[Annotated[str, parse_status], ...] = ()
    """Enhanced status codes that also match, such as "5.7.705". Their first digit is not compared."""
    stage: tuple[Literal["connect", "mail", "rcpt", "data", "dot"], ...] = ()
    """The points of the session at which the section applies. Empty = all."""
    hop: Literal["any", "host", "mx"] = "any"
    """`host` applies only to smart hosts, and `mx` only to MX hosts and LMTP servers."""
    hosts: tuple[str, ...] = ()
    """The names of the smart hosts to which the section applies. Empty = all servers."""
    class_: Annotated[int, Meta(ge=0, le=5)] = field(default=0, name="class")
    """4 = only 4xx replies, 5 = only 5xx replies, 0 = both."""
    period: Literal["", "session", "second", "minute", "hour", "day", "month"] = ""
    """The period of a limit that the reply does not name."""


def find_problems(entries: Sequence[ReplySettings]) -> Iterator[Problem]:
    """Yield the mistakes in the `[[reply]]` sections."""
    for number, entry in enumerate(entries):
        place = f"reply[{number}]"
        if not entry.text and not entry.status:
            yield Problem(place, 'needs text = ["words of the reply"] or status = ["5.7.1"]', depends_on=(place,))
        if entry.class_ not in (0, 4, 5):
            yield Problem(f"{place}.class", f"must be 4, 5, or 0 for both, not {entry.class_}")
