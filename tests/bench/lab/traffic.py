"""The mail of `bench chaos`: its clients, its smart host, and a ledger that rests only on what these two saw.

Each recipient has an address of its own. A message has up to three recipients in two classes, and ends with a checksum.
The smart host defers some recipients until the faults are over, so that old mail meets every fault.
"""

from __future__ import annotations

import asyncio
import random
import re
import time
import zlib
from collections import Counter
from dataclasses import dataclass, field

import aiosmtplib

from tests.bench.lab.host import DOT, RCPT, Host, Mail

DOMAINS = ("everywhere.test", "gate.test")
"""Every relay has an exit for the first. Only one has an exit for the second, so its mail is transferred."""
SENDER = "sender@everywhere.test"
BULK, BULK_SHARE, BULK_PER_MINUTE = "bulk@everywhere.test", 0.25, 20
"""With sender limits, this sender offers that share of the mail, which is more than its limit allows."""
LIMITS = f"""
[[sender_limit]]
by = "sender"
only = ["{BULK}"]
limits = ["{BULK_PER_MINUTE}/minute"]

[[sender_limit]]
by = "client"
limits = ["1000000 recipients/day"]
"""
RECIPIENT = re.compile(r"(?:now|late)-\d+-\d@\w+\.test")
LATE_SHARE = 0.06
LINE_COUNTS = {3: 80, 300: 17, 2000: 3}
"""Lines of a message -> weight. The longest is stored in a file of its own."""
CLIENT_TIMEOUT_S = 30.0


@dataclass(slots=True)
class Ledger:
    """Recipients, by what the clients and the smart host saw of them."""

    accepted: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    """The client got a negative reply to the final dot."""
    arrived: Counter[str] = field(default_factory=Counter)
    bounced: set[str] = field(default_factory=set)
    changed: int = 0
    """Messages that arrived with a wrong checksum. Their recipients do not count as arrived."""
    bulk: list[tuple[float, float]] = field(default_factory=list)
    """For each accepted message of `BULK`, when its session began and when it got 250."""

    def find_bulk_peak(self) -> int:
        """Return the most messages of `BULK` that were certainly accepted within one minute."""
        counts = (sum(first <= began and ended <= first + 60 for began, ended in self.bulk) for first, _ in self.bulk)
        return max(counts, default=0)

    def find_missing(self) -> set[str]:
        """Return the accepted recipients that have neither arrived nor bounced."""
        return self.accepted - self.arrived.keys() - self.bounced

    def find_doubled(self) -> set[str]:
        """Return the recipients that arrived more than once."""
        return {recipient for recipient, count in self.arrived.items() if count > 1}


class Exit(Host):
    """The smart host. It defers the recipients `late-*` while `defers` is true."""

    def __init__(self, ledger: Ledger) -> None:
        super().__init__()
        self.ledger, self.defers = ledger, True
        self._contents: dict[object, bytes] = {}
        """The task of a session -> the message that it has just read."""

    async def read_data(self, reader: asyncio.StreamReader) -> None:
        self._contents[asyncio.current_task()] = await reader.readuntil(b"\r\n.\r\n")

    def answer(self, stage: str, mail: Mail) -> str:
        if stage == RCPT and self.defers and mail.recipients[-1].startswith("late-"):
            return "450 4.2.1 mailbox busy"
        if stage == DOT:
            self._record(mail, self._contents.pop(asyncio.current_task()))
        return ""

    def _record(self, mail: Mail, content: bytes) -> None:
        if not mail.sender:
            failed = re.findall(r"Final-Recipient: .*\r\nAction: failed", content.decode(errors="replace"))
            self.ledger.bounced.update(RECIPIENT.findall("".join(failed)))
        elif is_intact(content):
            self.ledger.arrived.update(mail.recipients)
        else:
            self.ledger.changed += 1


def build_mail(number: int, rng: random.Random) -> tuple[list[str], bytes]:
    """Return the recipients and the content of a message."""
    recipients = [
        f"{'late' if rng.random() < LATE_SHARE else 'now'}-{number}-{index}@{rng.choice(DOMAINS)}"
        for index in range(rng.choice((1, 1, 2, 3)))
    ]
    (line_count,) = rng.choices(list(LINE_COUNTS), list(LINE_COUNTS.values()))
    body = b"".join(rng.randbytes(35).hex().encode() + b"\r\n" for _ in range(line_count))
    return recipients, b"Subject: %d\r\n\r\n%bchecksum %d\r\n" % (number, body, zlib.crc32(body))


def is_intact(content: bytes) -> bool:
    """Return True if mail data, read with its final dot, has the body that its checksum names."""
    body, _, checksum = content.partition(b"\r\n\r\n")[2].partition(b"checksum ")
    return checksum == b"%d\r\n.\r\n" % zlib.crc32(body)


async def submit(ledger: Ledger, host: str, port: int, sender: str, recipients: list[str], content: bytes) -> None:
    """Offer a message to a relay once, and record the reply."""
    client = aiosmtplib.SMTP(
        hostname=host, port=port, local_hostname="client.test", start_tls=False, timeout=CLIENT_TIMEOUT_S
    )
    began = time.monotonic()
    try:
        await client.connect()
        refused, _ = await client.sendmail(sender, recipients, content)
        ledger.accepted.update(set(recipients) - refused.keys())
        if sender == BULK:
            ledger.bulk.append((began, time.monotonic()))
    except aiosmtplib.SMTPDataError:
        ledger.refused.update(recipients)
    except (aiosmtplib.SMTPException, OSError):
        pass  # the client still owns the message, which may or may not arrive
    finally:
        client.close()
