"""The mail of a testbed: its clients, its smart host, and a ledger that rests only on what these two saw.

Each recipient has an address of its own. A message has up to three recipients in two classes, and ends with a checksum.
The smart host defers some recipients until the faults are over, so that old mail meets every fault.
"""

import asyncio
import math
import random
import re
import time
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field

import aiosmtplib

from smtp_edge.core.queue.queue_ids import read_time
from tests.support.servers.host import DOT, RCPT, Host, Mail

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
RECEIVED = re.compile(r"^Received: from ([\w-]+)\..*?\bby ([\w-]+)\..*? id (\w+)", re.MULTILINE | re.DOTALL)
"""Finds the sender, the receiver and the queue id in a Received field. A relay's name begins its host name."""
LATE_SHARE = 0.06
LINE_COUNTS = {3: 80, 300: 17, 2000: 3}
"""Lines of a message -> weight. The longest is stored in a file of its own."""
CLIENT_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Handover:
    """One step of a message: the relay `sender` has passed on what it had as `queue_id`, at a Unix time."""

    sender: str
    queue_id: str
    at: float
    receiver: str = ""
    """The relay that has got it, or an empty string for the smart host."""
    stored_as: str = ""


@dataclass(slots=True)
class Ledger:
    """Recipients, by what the clients and the smart host saw of them."""

    accepted: dict[str, tuple[str, float, float]] = field(default_factory=dict)
    """For each recipient that got 250, the relay's address, and the Unix times at which the session began and ended."""
    refused: set[str] = field(default_factory=set)
    """The client got a negative reply to the final dot."""
    arrived: dict[str, list[list[Handover]]] = field(default_factory=dict)
    """For each recipient, the path of each arrival."""
    released: dict[str, float] = field(default_factory=dict)
    """The recipients whose mail was held, each with the Unix time at which it was released."""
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
        return self.accepted.keys() - self.arrived.keys() - self.bounced

    def find_doubled(self) -> set[str]:
        """Return the recipients that arrived more than once."""
        return {recipient for recipient, paths in self.arrived.items() if len(paths) > 1}


class Exit(Host):
    """The smart host. It defers each recipient `late-*` for `defer_s`. `relays` has their names by address."""

    def __init__(self, ledger: Ledger, relays: Mapping[str, str], defer_s: float = math.inf) -> None:
        super().__init__()
        self.ledger, self._relays, self.defer_s = ledger, relays, defer_s
        self._first_seen: dict[str, float] = {}
        self._clients: dict[object, str] = {}
        """The task of a session -> the relay at its other end."""
        self._contents: dict[object, bytes] = {}
        """The task of a session -> the message that it has just read."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._clients[asyncio.current_task()] = self._relays[writer.get_extra_info("peername")[0]]
        await super().serve(reader, writer)
        del self._clients[asyncio.current_task()]

    async def read_data(self, reader: asyncio.StreamReader) -> None:
        self._contents[asyncio.current_task()] = await reader.readuntil(b"\r\n.\r\n")

    def answer(self, stage: str, mail: Mail) -> str:
        if stage == RCPT and (recipient := mail.recipients[-1]).startswith("late-"):
            now = time.monotonic()
            if now < self._first_seen.setdefault(recipient, now) + self.defer_s:
                return "450 4.2.1 mailbox busy"
        if stage == DOT:
            self._record(mail, self._contents.pop(asyncio.current_task()))
        return ""

    def _record(self, mail: Mail, content: bytes) -> None:
        if not mail.sender:
            failed = re.findall(r"Final-Recipient: .*\r\nAction: failed", content.decode(errors="replace"))
            self.ledger.bounced.update(RECIPIENT.findall("".join(failed)))
        elif is_intact(content):
            path = read_path(content, self._clients[asyncio.current_task()], time.time())
            for recipient in mail.recipients:
                self.ledger.arrived.setdefault(recipient, []).append(path)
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


def read_path(content: bytes, relay: str, at: float) -> list[Handover]:
    """Return the handovers of a message that the smart host has got from `relay` at this time, the earliest first."""
    path, queue_id = [], ""
    for sender, receiver, stored_as in reversed(RECEIVED.findall(content.partition(b"\r\n\r\n")[0].decode())):
        stored_at = read_time(stored_as)
        assert stored_at is not None
        if queue_id:
            path.append(Handover(sender, queue_id, stored_at.timestamp(), receiver, stored_as))
        queue_id = stored_as
    return [*path, Handover(relay, queue_id, at)]


def is_intact(content: bytes) -> bool:
    """Return True if mail data, read with its final dot, has the body that its checksum names."""
    body, _, checksum = content.partition(b"\r\n\r\n")[2].partition(b"checksum ")
    return checksum == b"%d\r\n.\r\n" % zlib.crc32(body)


async def submit(ledger: Ledger, host: str, port: int, sender: str, recipients: list[str], content: bytes) -> None:
    """Offer a message to a relay once, and record the reply."""
    client = aiosmtplib.SMTP(
        hostname=host, port=port, local_hostname="client.test", start_tls=False, timeout=CLIENT_TIMEOUT_S
    )
    began = time.time()
    try:
        await client.connect()
        refused, _ = await client.sendmail(sender, recipients, content)
        ledger.accepted.update(dict.fromkeys(set(recipients) - refused.keys(), (host, began, time.time())))
        if sender == BULK:
            ledger.bulk.append((began, time.time()))
    except aiosmtplib.SMTPDataError:
        ledger.refused.update(recipients)
    except aiosmtplib.SMTPException, OSError:
        pass  # the client still owns the message, which may or may not arrive
    finally:
        client.close()
