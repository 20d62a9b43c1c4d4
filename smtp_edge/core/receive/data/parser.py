"""Finds the end of mail data, and converts DATA and BDAT input to the dot-stuffed form in which mail is stored.

Only CRLF.CRLF ends the data of DATA (RFC 5321 section 4.1.1.4; CVE-2023-51764). The exception is a client that has not
ended the command DATA itself in CRLF: it is no mail server that could pass on an odd line end from somebody else.

Each step processes all data that has arrived, not one line. The data stays dot-stuffed.
"""

import re

from smtp_edge.base.smtp.dot_stuffing import DOT, DotStuffing
from smtp_edge.base.smtp.line_ends import CRS_MAX, LINE_END, LONE_DOT, TextChunks

END = LONE_DOT
HELD_MAX = CRS_MAX + 4
"""Most bytes at the end of received data that are held back, because they may begin the line with the final dot."""
_ANY_END = re.compile(rb"\n\.%b" % LINE_END)
_MEANT_AS_END = re.compile(rb"[\r\n]\.[\r\n]+(?:QUIT\s+)?\Z", re.IGNORECASE)


class DataReader:
    """Finds the final dot in the input after a DATA command, and separates the message from later commands.

    With `any_line_end`, the lines around the final dot need not end in CRLF.
    """

    def __init__(self, *, any_line_end: bool = False) -> None:
        # A CRLF in front makes a lone dot on the first line an ordinary end.
        self._held = b"\r\n"
        self._skip = 2
        """How many bytes of that CRLF have yet to be removed from the mail data."""
        self._any_line_end = any_line_end
        self.rest: bytes | None = None
        """The bytes after the final dot; None until it has arrived."""

    @property
    def seems_finished(self) -> bool:
        """True if the data so far ends in a dot that the client may take for the final one, although it is not."""
        return _MEANT_AS_END.search(self._held) is not None

    def feed(self, chunk: bytes | bytearray) -> bytes:
        """Add received bytes and return the mail data among them, up to and including the LF before the final dot."""
        joined = self._held + chunk
        if not self._any_line_end and DOT in joined and (end := joined.find(END)) >= 0:
            data = joined[: end + 2]
            self._held = b""
            self.rest = joined[end + len(END) :]
        elif self._any_line_end and (match := _ANY_END.search(joined)):
            data = joined[: match.start() + 1]
            self._held = b""
            self.rest = joined[match.end() :]
        else:
            data = joined[:-HELD_MAX]
            self._held = joined[-HELD_MAX:]
        if self._skip and data:
            skipped = min(self._skip, len(data))
            self._skip = max(0, self._skip - len(data))
            return data[skipped:]
        return data


class BinaryChunks(DotStuffing):
    """Converts chunks of BODY=BINARYMIME. Only dots after CRLF are doubled, so unstuffing restores every octet."""

    bare = False
    """CR and LF may occur alone in binary data."""

    def finish(self) -> bytes:
        """Return no octets, because none are held back."""
        return b""


BdatConversion = TextChunks | BinaryChunks
"""Converts the octets of BDAT chunks to the dot-stuffed form in which the queue keeps mail.

CRLF.CRLF inside a chunk does not end the message: it is a line with a dot, and is stuffed like any other.
"""
