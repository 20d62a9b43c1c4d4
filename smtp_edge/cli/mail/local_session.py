"""Speaks SMTP on standard input and output, for `sendmail -bs`, which mail libraries such as Symfony Mailer use.

The caller is a local program, so all its recipients are accepted, and lines may end in LF alone.
"""

import os
import socket
import sys
from collections.abc import Callable
from functools import partial
from typing import BinaryIO

from smtp_edge.base.smtp.address import SyntaxFault
from smtp_edge.base.smtp.drop_folder import LocalEnvelope
from smtp_edge.base.smtp.loose_path import read_loose_path
from smtp_edge.cli.mail.local_message import (
    SIZE_BYTES_MAX,
    Failure,
    check_address,
    find_user,
    prepare_message,
)

LINE_BYTES_MAX = 4096
"""A command of this length ends the session."""
RECIPIENTS_MAX = 1000
"""The most recipients of one message. Further ones get 452."""
UNKNOWN_MAX = 100
"""Most unknown commands in a row. A further one ends the session."""
OK = "250 2.0.0 Ok"
UNKNOWN = "500 5.5.1 command not recognised"

HandOver = Callable[[LocalEnvelope, bytes], None]


class LocalSession:
    """One SMTP session with a local program. `domain` completes addresses, and `hand_over` takes each message."""

    def __init__(self, reader: BinaryIO, writer: BinaryIO, domain: str, hand_over: HandOver) -> None:
        self._reader = reader
        self._writer = writer
        self._domain = domain
        self._hand_over = hand_over
        self._hostname = domain or os.uname().nodename
        self._uses_crlf = True
        self._sender: str | None = None
        self._recipients: list[str] = []

    def serve(self) -> None:
        """Answer commands until QUIT or the end of the input. Raises Failure if that comes within a message."""
        self._say(f"220 {self._hostname} ESMTP smtpmesh")
        unknown_count = 0
        while line := self._reader.readline(LINE_BYTES_MAX):
            if len(line) == LINE_BYTES_MAX:
                self._say("421 4.5.2 line too long")
                raise Failure(os.EX_PROTOCOL, "a command is too long")
            self._uses_crlf = line.endswith(b"\r\n")
            verb, _, argument = line.decode("utf-8", "surrogateescape").strip().partition(" ")
            reply = self._answer(verb.upper(), argument.strip())
            unknown_count = unknown_count + 1 if reply == UNKNOWN else 0
            if unknown_count > UNKNOWN_MAX:
                self._say("421 4.7.0 too many unknown commands")
                raise Failure(os.EX_PROTOCOL, "the input is not SMTP")
            self._say(reply)
            if verb.upper() == "QUIT":
                return

    def _answer(self, verb: str, argument: str) -> str:
        """Carry out one command, and return its reply."""
        if verb in ("HELO", "EHLO", "RSET"):
            self._sender = None
            self._recipients = []
        match verb:
            case "HELO":
                return f"250 {self._hostname}"
            case "EHLO":
                words = (self._hostname, "PIPELINING", f"SIZE {SIZE_BYTES_MAX}", "8BITMIME", "SMTPUTF8")
                return "".join(f"250-{word}\r\n" for word in words) + "250 ENHANCEDSTATUSCODES"
            case "MAIL" if self._sender is None:
                return self._take_address("FROM", argument)
            case "RCPT" if self._sender is not None:
                full = len(self._recipients) >= RECIPIENTS_MAX
                return "452 4.5.3 too many recipients" if full else self._take_address("TO", argument)
            case "DATA" if self._recipients:
                return self._take_message()
            case "MAIL" | "RCPT" | "DATA":
                return "503 5.5.1 bad sequence of commands"
            case "RSET" | "NOOP":
                return OK
            case "VRFY":
                return "252 2.5.2 send some mail, I will try my best"
            case "QUIT":
                return "221 2.0.0 Bye"
        return UNKNOWN

    def _take_address(self, keyword: str, argument: str) -> str:
        """Record the sender or a recipient, as `keyword` says with FROM or TO, and return the reply."""
        head, _, path = argument.partition(":")
        if head.upper() != keyword or not path:
            return f"501 5.5.4 syntax: {keyword}:<address>"
        try:
            written = read_loose_path(path.strip())[0]
            if keyword == "TO":
                self._recipients.append(check_address(written, self._domain))
            else:
                self._sender = written and check_address(written, self._domain)
        except Failure, SyntaxFault:
            return "501 5.1.3 bad address syntax"
        return OK

    def _take_message(self) -> str:
        """Answer DATA, read the message and hand it over. Return the reply to its final dot."""
        envelope = LocalEnvelope(self._sender or "", tuple(dict.fromkeys(self._recipients)))
        self._sender = None
        self._recipients = []
        self._say("354 end data with <CR><LF>.<CR><LF>")
        given = self._read_data()
        if len(given) > SIZE_BYTES_MAX:
            return "552 5.3.4 message exceeds the size limit"
        try:
            author = envelope.sender or check_address(find_user(), self._domain)
            self._hand_over(envelope, prepare_message(given, author, "", self._hostname)[0])
        except Failure as failure:
            code = "451 4.3.0" if failure.code == os.EX_TEMPFAIL else "554 5.0.0"
            return f"{code} {' '.join(str(failure).split())[:400]}"
        return OK

    def _read_data(self) -> bytes:
        """Read a message up to its final dot. Raises Failure.

        If DATA ended in CRLF, only a dot between two CRLF ends the message, so that its text cannot smuggle commands.
        """
        given = bytearray()
        before = b"\r\n"
        for line in iter(partial(self._reader.readline, 1 << 20), b""):
            lone_dot = before.endswith(b"\n") and line in (b".\r\n", b".\n")
            if lone_dot and (not self._uses_crlf or before + line == b"\r\n.\r\n"):
                return bytes(given)
            if len(given) <= SIZE_BYTES_MAX:
                given += line.removeprefix(b".") if before.endswith(b"\n") and not lone_dot else line
            before = (before + line[-2:])[-2:]
        raise Failure(os.EX_PROTOCOL, "the input ended within a message, which was not sent")

    def _say(self, reply: str) -> None:
        self._writer.write(reply.encode("ascii", "replace") + b"\r\n")
        self._writer.flush()


def serve_standard_input(domain: str, hand_over: HandOver) -> None:
    """Run a session on standard input and output. Raises Failure."""
    if _is_network_connection(sys.stdin.fileno()):  # under inetd, this would be an open relay
        raise Failure(os.EX_NOPERM, "-bs is for local programs; a [[listener]] serves the network")
    try:
        LocalSession(sys.stdin.buffer, sys.stdout.buffer, domain, hand_over).serve()
    except BrokenPipeError:
        raise Failure(os.EX_IOERR, "the caller has stopped reading the replies") from None


def _is_network_connection(descriptor: int) -> bool:
    try:
        connection = socket.socket(fileno=descriptor)
    except OSError:
        return False
    family = connection.family
    connection.detach()
    return family != socket.AF_UNIX
