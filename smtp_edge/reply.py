"""SMTP replies as values (RFC 5321 section 4.2, enhanced status codes RFC 3463)."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import lru_cache

TEXT_MAX = 1000
"""Most characters that are kept of a remote's reply."""
CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
"""Control characters, line and paragraph separators, and marks that change the writing direction."""
_STATUS = re.compile(r"^[245]\.\d{1,3}\.\d{1,3}$")


@dataclass(frozen=True, slots=True)
class Reply:
    """A reply: code, optional enhanced status, text of one or more lines (separated by LF)."""

    code: int
    text: str
    status: str = ""
    positive: bool = field(init=False, repr=False, compare=False)
    """2yz."""
    line: str = field(init=False, repr=False, compare=False)
    """The whole reply in one line, as `str()` gives it."""
    wire: bytes = field(init=False, repr=False, compare=False)
    """The reply as a server sends it."""

    def __post_init__(self) -> None:
        code, status, text = self.code, self.status, self.text
        start = _build_start(code, status)
        if text and "\n" not in text:
            line = f"{start} {text}"
            wire = line.rstrip() if status else line
        else:
            line = f"{start} {text}".replace("\n", " ") if text else start
            *firsts, last = [f"{status} {part}".strip() if status else part for part in text.split("\n")]
            wire = "".join([f"{code}-{part}\r\n" for part in firsts]) + f"{code} {last}"
        derive = object.__setattr__  # a reply is asked for these far more often than it is made
        derive(self, "positive", code < 300)
        derive(self, "line", line)
        derive(self, "wire", f"{wire}\r\n".encode("utf-8", "replace"))

    @property
    def transient(self) -> bool:
        """4yz."""
        return 400 <= self.code < 500

    @property
    def permanent(self) -> bool:
        """5yz."""
        return self.code >= 500

    def __str__(self) -> str:
        return self.line


@lru_cache(maxsize=256)
def _build_start(code: int, status: str) -> str:
    """Code and status as a line begins with them. ValueError if there can be no such reply."""
    if not 200 <= code <= 599:
        raise ValueError(f"not an SMTP reply code: {code}")
    if status and (not _STATUS.match(status) or status[0] != str(code)[0]):
        raise ValueError(f"enhanced status {status!r} does not fit code {code}")
    return f"{code} {status}" if status else str(code)


NO_SPACE = Reply(452, "insufficient system storage", "4.3.1")
LOCAL_ERROR = Reply(451, "local error in processing", "4.3.0")
"""Our own faults, as clients hear of them; which one it was stands in the log."""


class Goodbye(Exception):
    """End the session after the reply."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(str(reply))
        self.reply = reply


def clean_text(text: str) -> str:
    """A remote's text without control characters, bounded."""
    return CONTROL_CHARACTERS.sub("?", text)[:TEXT_MAX]
