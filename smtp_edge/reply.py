"""Defines `Reply`, an SMTP reply with its enhanced status code (RFC 5321 section 4.2, RFC 3463)."""

import re
from dataclasses import dataclass, field
from functools import lru_cache

TEXT_MAX = 1000
"""Most characters that are kept of a remote server's reply."""
CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")
"""Control characters, line and paragraph separators, and marks that change the writing direction."""
_STATUS = re.compile(r"^[245]\.\d{1,3}\.\d{1,3}$")


@dataclass(frozen=True, slots=True)
class Reply:
    """An SMTP reply: its code, its text with LF between lines, and an optional enhanced status code."""

    code: int
    text: str
    status: str = ""
    setting: str = field(default="", repr=False, compare=False, kw_only=True)
    """The key of the configuration that has decided a refusal, if one has. Operators see it, and clients do not."""
    detail: str = field(default="", repr=False, compare=False, kw_only=True)
    """What a `deliver` sink tells only the operator, in the history and the log. Senders never see it."""
    positive: bool = field(init=False, repr=False, compare=False)
    """True if the reply reports success (2yz)."""
    line: str = field(init=False, repr=False, compare=False)
    """The whole reply on one line, as `str()` returns it."""
    wire: bytes = field(init=False, repr=False, compare=False)
    """The reply as the bytes that a server sends, with CRLF line ends."""

    def __post_init__(self) -> None:
        """Derive `positive`, the one-line form `line`, and `wire`, which has one SMTP line for each line of text."""
        code = self.code
        status = self.status
        text = self.text
        start = _build_start(code, status)
        if text and "\n" not in text:
            line = f"{start} {text}"
            wire = line.rstrip() if status else line
        else:
            line = f"{start} {text}".replace("\n", " ") if text else start
            *firsts, last = [f"{status} {part}".strip() if status else part for part in text.split("\n")]
            wire = "".join([f"{code}-{part}\r\n" for part in firsts]) + f"{code} {last}"
        derive = object.__setattr__  # computed once, because these fields are read many times
        derive(self, "positive", code < 300)
        derive(self, "line", line)
        derive(self, "wire", f"{wire}\r\n".encode("utf-8", "replace"))

    @property
    def transient(self) -> bool:
        """True if the reply is a temporary failure (4yz), so that the command may be retried."""
        return 400 <= self.code < 500

    @property
    def permanent(self) -> bool:
        """True if the reply is a permanent failure (5yz)."""
        return self.code >= 500

    def __str__(self) -> str:
        return self.line


@lru_cache(maxsize=256)
def _build_start(code: int, status: str) -> str:
    """Return the code and enhanced status that begin a reply line. Raises ValueError if either is invalid."""
    if not 200 <= code <= 599:
        raise ValueError(f"not an SMTP reply code: {code}")
    if status and (not _STATUS.match(status) or status[0] != str(code)[0]):
        raise ValueError(f"enhanced status {status!r} does not fit code {code}")
    return f"{code} {status}" if status else str(code)


DRAINED = Reply(421, "this relay is being drained, try another", "4.3.2")
NO_SPACE = Reply(452, "insufficient system storage", "4.3.1")
LOCAL_ERROR = Reply(451, "local error in processing", "4.3.0")
"""The generic reply that a client gets when this node is at fault. The cause goes to the log."""


class Goodbye(Exception):
    """Raised to make an SMTP session send `reply` and then close the connection."""

    def __init__(self, reply: Reply) -> None:
        super().__init__(str(reply))
        self.reply = reply


def clean_text(text: str) -> str:
    """Replace control characters in a remote's text with `?`, and cut the text to `TEXT_MAX` characters."""
    return CONTROL_CHARACTERS.sub("?", text)[:TEXT_MAX]
