"""Collections of real and malformed messages from other projects, and a client that sends them to a relay unchanged."""

import re
import socket
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from tests.conftest import PEERS
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

TIMEOUT_S = 60.0
ENMIME = "golang-github-jhillyerd-enmime-dev/usr/share/gocode/src/github.com/jhillyerd/enmime"
FOLDERS = {
    "bounces": [PEERS / "python3-flufl.bounce" / "usr/lib/python3/dist-packages/flufl/bounce/tests/data"],
    "mime": [
        *(PEERS / ENMIME / "testdata" / name for name in ("mail", "low-quality", "parts", "attach", "encode")),
        PEERS / ENMIME / "internal/test/testdata",
    ],
    "email": [
        Path(sysconfig.get_path("stdlib")) / "test/test_email/data",
        PEERS / "libpython3.11-testsuite/usr/lib/python3.11/test/test_email/data",
    ],
    "samples": [PEERS / "spamassassin" / "usr/share/doc/spamassassin/examples"],
}
MAIL = re.compile(r".*\.(txt|raw|golden)|sample-.*")
SETTINGS = """\
[[listener]]
name = "edge"
listen = "127.0.0.1:{edge}"
allow_networks = ["127.0.0.0/8"]
bare_newlines = "refuse"
"""
BARE, TAKEN = b"550 5.6.0 bare CR or LF in mail data\r\n", b"250 2.0.0 Ok: queued as "


def files_of(corpus: str) -> list[Path]:
    """Return the messages of a corpus. Python's own corpus may be installed twice, and is read once."""
    folders = [folder for folder in FOLDERS[corpus] if folder.is_dir()]
    chosen = folders[:1] if corpus == "email" else folders
    return sorted(path for folder in chosen for path in folder.iterdir() if MAIL.fullmatch(path.name))


@dataclass
class Scene:
    """The port of one relay, and the server that keeps what the relay sends on."""

    edge: int
    keeper: Keeper

    def arrived(self, recipients: set[str]) -> dict[str, bytes]:
        """Wait for all recipients, and return the message of each without our Received field."""

        def found() -> dict[str, bytes]:
            return {
                who: message.below(1)
                for message in list(self.keeper.messages)
                for who in message.recipients
                if who in recipients
            }

        wait_until(lambda: len(found()) == len(recipients), TIMEOUT_S, f"{len(recipients)} messages at the end")
        return found()


class Sender:
    """A session that sends octets as they are, which libraries do not."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S)
        self._replies: IO[bytes] = self._socket.makefile("rb")
        self._hear()
        self._say(b"EHLO corpus.test")

    def _hear(self) -> bytes:
        while (line := self._replies.readline())[3:4] == b"-":
            pass
        return line

    def _say(self, line: bytes) -> bytes:
        self._socket.sendall(line + b"\r\n")
        return self._hear()

    def send(self, recipient: str, data: bytes, way: str) -> bytes:
        """Send one message, and return the reply to its data."""
        assert self._say(b"MAIL FROM:<sender@out.test> BODY=8BITMIME").startswith(b"250")
        assert self._say(f"RCPT TO:<{recipient}>".encode()).startswith(b"250")
        if way == "bdat":
            self._socket.sendall(b"BDAT %d LAST\r\n" % len(data) + data)
            return self._hear()
        assert self._say(b"DATA").startswith(b"354")
        stuffed = re.sub(rb"(?:\A|(?<=\n))\.", b"..", data)
        return self._say(stuffed + (b"." if stuffed.endswith(b"\r\n") or not stuffed else b"\r\n."))

    def __enter__(self) -> Sender:
        return self

    def __exit__(self, *_: object) -> None:
        self._replies.close()
        self._socket.close()


def with_crlf(data: bytes) -> bytes:
    """End every line with CRLF, as a mail program does."""
    return re.sub(rb"\r\n|\r|\n", b"\r\n", data.rstrip(b"\r\n")) + b"\r\n"


def as_relayed(data: bytes) -> bytes:
    """Return what arrives of an own client's message, below the node's Received field.

    An indented first line stays text. A byte-order mark, a mailbox's first line and the Bcc fields are removed.
    """
    if data.startswith((b" ", b"\t")):
        return b"\r\n" + data
    data = re.sub(
        rb"\A(?:\xef\xbb\xbf)?(?:>?From [^:\s]* +(?:[A-Z][a-z]{2} |\d).*\n)?(?=[A-Za-z][!-9;-~]*:)", b"", data
    )
    header, separator, body = (b"\r\n" + data).partition(b"\r\n\r\n")
    header = re.sub(rb"(?i)\r\n(?:Resent-)?Bcc:[^\r]*(?:\r\n[ \t][^\r]*)*", b"", header)
    return (header + separator + body)[2:]
