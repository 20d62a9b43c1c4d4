"""Clients that submit mail with smtplib in threads, so that no node code decides what counts as accepted.

A message counts as accepted only when its 250 has been read. If a node refuses or dies, the client tries the next one.
If the node dies between the final dot and its reply, the client cannot know the result, so it records the doubt and
sends the message again.
"""

import hashlib
import itertools
import random
import smtplib
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from smtp_edge.testing.records import ID_HEADER
from smtp_edge.tools.demo.ledger import Submission

REPLY_TIMEOUT_S = 20.0
"""How long a client waits for a reply before it tries the next node."""
PAUSE_S = 0.1
"""The pause after every node has failed to accept a message, before the next round."""
ROUNDS_MAX = 200
"""How many times a client tries all nodes before it gives up on a message."""
BURST_S = 0.5
"""How far the clients may fall behind their schedule and still catch up. Beyond that, the rate drops."""

BuildMessage = Callable[[str], bytes]


def build_message(message_id: str, size_bytes: int = 2000) -> bytes:
    """Build a text message whose body is determined by its id. One line begins with a dot, to test dot-stuffing."""
    rng = random.Random(message_id)
    words = "".join(rng.choices("abcdefghijklmnopqrstuvwxyz     ", k=max(1, size_bytes)))
    lines = [words[start : start + 70].strip() for start in range(0, len(words), 70)]
    header = f"{ID_HEADER}: {message_id}\r\nMessage-ID: <{message_id}@demo.test>\r\nFrom: <client@demo.test>\r\n"
    header += f"To: <reader@example.test>\r\nSubject: demo {message_id}\r\n\r\n"
    return (header + "\r\n".join([".a line that begins with a dot", *lines]) + "\r\n").encode()


def body_sha256(message: bytes) -> str:
    """Return the SHA-256 of a message's body in hexadecimal."""
    return hashlib.sha256(message.partition(b"\r\n\r\n")[2]).hexdigest()


@dataclass(frozen=True, slots=True)
class Counts:
    """The clients' running totals of submitted messages, accepted messages and lost replies."""

    submitted: int
    accepted: int
    doubts: int


@dataclass(slots=True)
class Connections:
    """The open SMTP sessions of one client thread, by node name."""

    sessions: dict[str, smtplib.SMTP] = field(default_factory=dict)

    def get(self, relay: str, host: str, port: int) -> smtplib.SMTP:
        """Return the open session with a node, connecting first if there is none."""
        session = self.sessions.get(relay)
        if session is None:
            session = smtplib.SMTP(host, port, local_hostname="client.demo.test", timeout=REPLY_TIMEOUT_S)
            self.sessions[relay] = session
            session.ehlo_or_helo_if_needed()
        return session

    def drop(self, relay: str) -> None:
        """Close the session with a node without sending QUIT."""
        session = self.sessions.pop(relay, None)
        if session is not None:
            session.close()

    def close(self) -> None:
        """Close all sessions without sending QUIT."""
        for relay in list(self.sessions):
            self.drop(relay)


class Submitter:
    """Runs `thread_count` clients that together submit `rate_mps` messages per second to the nodes in turn."""

    def __init__(
        self,
        relays: Mapping[str, tuple[str, int]],
        *,
        rate_mps: float,
        thread_count: int = 12,
        count_max: int | None = None,
        prefix: str = "m",
        message: BuildMessage = build_message,
        sender: str = "client@demo.test",
        recipient: str = "reader@example.test",
    ) -> None:
        self._relays = dict(relays)
        self._rate_mps = rate_mps
        self._count_max = count_max
        self._prefix = prefix
        self._message = message
        self._sender = sender
        self._recipient = recipient
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._next_at = 0.0
        self._numbers = itertools.count(1)
        self._submissions: dict[str, Submission] = {}
        self._accepted_count = 0
        self._doubt_count = 0
        self._threads = [threading.Thread(target=self._run, daemon=True) for _ in range(thread_count)]

    # -- from outside --------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the client threads."""
        self._next_at = time.monotonic()
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop submitting new messages, and wait for those in progress."""
        self._stop.set()
        self.join()

    def join(self, timeout_s: float | None = None) -> bool:
        """Wait until all client threads have finished. Return False if `timeout_s` passes first."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        for thread in self._threads:
            thread.join(None if deadline is None else max(0.0, deadline - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def set_rate(self, rate_mps: float) -> None:
        """Change the number of messages that are submitted per second."""
        with self._lock:
            self._rate_mps = rate_mps

    def counts(self) -> Counts:
        """Return the totals of submitted and accepted messages so far."""
        with self._lock:
            return Counts(len(self._submissions), self._accepted_count, self._doubt_count)

    def submissions(self) -> list[Submission]:
        """Return the records of all messages submitted so far."""
        with self._lock:
            return list(self._submissions.values())

    # -- one client ----------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        connections = Connections()
        while (number := self._next_number()) is not None:
            message_id = f"{self._prefix}-{number:05d}"
            message = self._message(message_id)
            self._note(Submission(message_id, body_sha256(message), time.time()))
            self._submit(connections, number, message_id, message)
        connections.close()

    def _next_number(self) -> int | None:
        """Wait until the next message is due and return its number, or None when the client should stop."""
        with self._lock:
            number = next(self._numbers)
            now = time.monotonic()
            turn_at = max(self._next_at, now - BURST_S) + 1 / self._rate_mps
            self._next_at = turn_at
        if self._count_max is not None and number > self._count_max:
            return None
        return None if self._stop.wait(max(0.0, turn_at - now)) else number

    def _submit(self, connections: Connections, number: int, message_id: str, message: bytes) -> None:
        """Offer a message to the nodes in turn until one accepts it. Its `number` decides which node is first."""
        names = list(self._relays)
        for step in range(ROUNDS_MAX * len(names)):
            relay = names[(number + step) % len(names)]
            if step and step % len(names) == 0:
                time.sleep(PAUSE_S)
            outcome = self._offer(connections, relay, message)
            with self._lock:
                before = self._submissions[message_id]
                if outcome == "accepted":
                    self._submissions[message_id] = replace(before, accepted_at=time.time(), relay=relay)
                    self._accepted_count += 1
                    return
                if outcome == "doubt":
                    self._submissions[message_id] = replace(before, doubts=(*before.doubts, relay))
                    self._doubt_count += 1

    def _offer(self, connections: Connections, relay: str, message: bytes) -> str:
        """Submit a message to one node. Return `accepted`, `refused`, or `doubt` if the final reply was lost."""
        host, port = self._relays[relay]
        may_have_arrived = False
        try:
            session = connections.get(relay, host, port)
            for code, _ in (session.mail(self._sender, [f"size={len(message)}"]), session.rcpt(self._recipient)):
                if code != 250:
                    session.rset()
                    return "refused"
            code, _ = session.docmd("DATA")
            if code != 354:
                session.rset()
                return "refused"
            may_have_arrived = True
            session.send(stuff(message))
            code, _ = session.getreply()
        except OSError, smtplib.SMTPException:
            connections.drop(relay)
            return "doubt" if may_have_arrived else "refused"
        return "accepted" if code == 250 else "refused"

    def _note(self, submission: Submission) -> None:
        with self._lock:
            self._submissions[submission.message_id] = submission


def stuff(message: bytes) -> bytes:
    """Dot-stuff a message and append the final dot line (RFC 5321 section 4.5.2)."""
    stuffed = message.replace(b"\r\n.", b"\r\n..")
    if stuffed.startswith(b"."):
        stuffed = b"." + stuffed
    return stuffed + (b".\r\n" if stuffed.endswith(b"\r\n") else b"\r\n.\r\n")
