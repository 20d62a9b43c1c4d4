"""Splits the text of a reply into words, and finds phrases in it. This module does no I/O.

Only words are compared; case and punctuation do not matter. A phrase may use three special characters:

    a|b     either word
    word~   any word that begins so
    *       up to `GAP_WORDS_MAX` other words
"""

import re
from collections.abc import Sequence
from functools import cached_property

GAP_WORDS_MAX = 6
_WORD = re.compile(r"[\u2e80-\u9fff]|[^\W_\u2e80-\u9fff]+")
"""Matches a word. Chinese and Japanese have no spaces, so each of their characters counts as one."""
_MAILBOX = re.compile(r"""<[^<>]*@[^<>]*>|(?:"[^"]*"|(?<![\w.+=%!#$&*/?^{|}~'-])[\w.+=%!#$&*/?^{|}~'-]+)@[\w.-]+""")
_QUOTED = re.compile(r"""<[^<>]*>|"[^"]*"|(?<!\w)['`][^']*'""")
_DOMAIN = re.compile(r"(?<![\w-])[\w-]+(?:\.[\w-]+)+")
_LINK = re.compile(r"https?://([\w.-]+)\S*")
_NETWORK_ADDRESS = re.compile(r"\b[\dx]{1,3}(?:\.[\dx]{1,3}){3}\b|\b(?:[\da-f]{1,4}::?){2,7}[\da-f]{1,4}\b")
_TIME_OF_DAY = re.compile(r"\d\d:\d\d:\d\d")


def join_words(text: str) -> str:
    """Return the words of a text in lower case, separated by single spaces."""
    return " ".join(_WORD.findall(text.lower().replace("'", "").replace("\u2019", "")))


def extract_words(text: str, addresses: Sequence[str] = ()) -> str:
    """Return the server's own words in the text of a reply, as `join_words` does.

    A server often repeats what the client sent, and a client must not be able to choose the reading. So mail addresses
    are left out, and so are the domains and quoted local parts of `addresses`. A link is reduced to its host, and each
    network address becomes the word `ip`.
    """
    text = _MAILBOX.sub(" ", _LINK.sub(r" \1 ", text.lower()))
    if echoed := {part for address in addresses for part in address.lower().rsplit("@", 1)}:
        text = _QUOTED.sub(lambda match: " " if match[0][1:-1] in echoed else match[0], text)
        text = _DOMAIN.sub(lambda match: " " if match[0] in echoed else match[0], text)
    return join_words(_NETWORK_ADDRESS.sub(lambda match: " " if _TIME_OF_DAY.fullmatch(match[0]) else " ip ", text))


def list_mailboxes(text: str) -> set[str]:
    """Return the mail addresses in a text, in lower case."""
    return {mailbox.strip("<>.'") for mailbox in _MAILBOX.findall(text.lower())}


def remove_echo(text: str, header: bytes) -> str:
    """Return the text of a reply in lower case, without the field values and quotations that it has from `header`."""
    fields = [" ".join(field.split()) for field in re.split(r"\n(?![ \t])", header.decode("utf-8", "replace").lower())]
    text = " ".join(text.lower().split())
    whole = "\n".join(fields)
    for value in sorted({field.partition(":")[2].strip() for field in fields}, key=len, reverse=True):
        if value in text and any(map(str.isalpha, value)):
            text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", "", text)
    return _QUOTED.sub(lambda match: "" if match[0][1:-1] in whole else match[0], text)


class Phrase:
    """A phrase of a `[[reply]]` entry, which can be searched for in the words of a reply."""

    def __init__(self, text: str) -> None:
        self._parts: list[list[tuple[str, bool]]] = []
        """The choices for each word, each with True if it is only the beginning of a word. A gap has no choices."""
        cleaned = _MAILBOX.sub(" ", _LINK.sub(r" \1 ", text.lower()))
        for word in cleaned.strip("* ").replace("*", " * ").split():
            choices = [(words, item.endswith("~")) for item in word.split("|") if (words := extract_words(item))]
            if choices or word == "*":
                self._parts.append(choices)
        self._needed = [[words for words, _ in choices] for choices in self._parts if choices]

    @property
    def words(self) -> set[str]:
        """All words that the phrase names, with all their alternatives."""
        return {word for choices in self._needed for word in choices}

    def find(self, words: str) -> str:
        """Return the part of `words`, a result of `extract_words`, that matches the phrase, or an empty string."""
        for choices in self._needed:  # this spares most patterns from ever being compiled
            if not any(map(words.__contains__, choices)):
                return ""
        match = self._pattern.search(f" {words} ")
        return match[0].strip() if match else ""

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        pattern = " "
        for choices in self._parts:
            either = "|".join(re.escape(words) + (r"\S*" if is_prefix else "") for words, is_prefix in choices)
            pattern += f"(?:{either}) " if choices else rf"(?:\S+ ){{0,{GAP_WORDS_MAX}}}?"
        return re.compile(pattern)
