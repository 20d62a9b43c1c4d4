"""Values of an outbound attempt: where it goes and how it ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Literal, Protocol

from router.decision import Hop, OutcomeKind
from router.value import value
from smtp_edge.config.settings import OAuthSettings
from smtp_edge.envelope import Envelope, MailData, Recipient, Transfer
from smtp_edge.reply import Reply
from smtp_edge.smtp.peer_extension import NOTHING


@value
class DeliveryTarget:
    """How to reach a next hop. For an MX hop `host` is the domain and the client resolves it."""

    hop: Hop
    host: str
    port: int
    tls: Literal["none", "opportunistic", "encrypted", "starttls", "dane", "implicit", "mesh"] = "opportunistic"
    """`mesh`: implicit TLS with the cluster's certificates; the certificate must name `hop.name` as node id.

    For an MX hop the `[[tls]]` table counts instead."""
    protocol: Literal["smtp", "lmtp"] = "smtp"
    socket: Path | None = None
    """A Unix socket instead of host and port."""
    sink: str = ""
    """Name of a binding on `deliver` instead of all that."""
    tls_ca: Path | None = None
    user: str = ""
    password_file: Path | None = None
    oauth: OAuthSettings | None = None
    source: tuple[str, ...] = ()
    """Local addresses; empty = the system's choice."""
    helo: str = ""
    """Name in EHLO; empty = the node's."""
    connections_max: int = 20
    recipients_max: int = 0
    """Of a transaction; 0 = as the host says."""
    messages_per_connection_max: int = 1000


@value
class DeliveryJob:
    """One delivery to be attempted on one target."""

    queue_id: str
    envelope: Envelope
    """With just the recipients of this delivery."""
    data: MailData
    prefix: bytes = b""
    """Trace fields to send before the mail data, CRLF-terminated, dot-stuffed."""
    transfer: Transfer | None = None
    """Sent to peers only."""
    last_resort: bool = False
    """No other hop takes the message as it is: it may be converted for this one."""
    converted: str = ""
    """Not empty for a converted message; says so, and what that breaks."""
    is_own: Callable[[], bool] = lambda: True
    """Asked before the end of the message is sent. False: another relay may have taken it over meanwhile."""


@value
class AttemptResult:
    """How an attempt ended. Refusals and lost connections are results, not exceptions."""

    kind: OutcomeKind
    """For the whole attempt; ACCEPTED if at least one recipient was."""
    replies: tuple[Reply | None, ...] = ()
    """One for each recipient, in order: the RCPT reply if that was negative, else the final reply; None = no answer.

    LMTP has a final reply for each recipient."""
    reply: Reply | None = None
    """The reply that ended the attempt, if one came."""
    reason: str = ""
    """For people: error or reply text, with the stage (`connect`, `EHLO`, `MAIL`, ...)."""
    latency_s: float = 0.0
    """MAIL to final reply."""
    remote: str = ""
    """`host[address]:port` that was used."""
    tls: str = ""
    """`TLSv1.3 TLS_AES_256_GCM_SHA384 verified`: version, cipher, and how the certificate was checked, if it was."""
    new_connection: bool = False
    peer_backlogs: Mapping[str, int] = NOTHING
    """Class -> stored messages, from the acknowledgement of a peer."""
    left_out: tuple[int, ...] = ()
    """Recipients (by index) that the remote's limits left for another transaction."""
    recipients_max: int = 0
    """The remote took so many recipients of the transaction, and said that the others are too many; 0 = it did not."""
    takes_reports: bool = False
    """The hop offers DSN: from its 250 on it is the one that reports."""
    delivered: bool = False
    """Acceptance was final delivery (LMTP)."""
    own_reply: bool = False
    """`reply` and `replies` are from this node, not from a remote."""
    held: tuple[tuple[Recipient, str], ...] = ()
    """Recipients whose mail is now held for the operator, and why."""
    converted: str = ""
    """How the message was converted for this hop; empty if it went as it is."""
    unable: bool = False
    """Nothing was sent: this hop does not offer what the message needs. Another one may."""
    unclear: bool = False
    """No recipient was accepted, and a reply leaves open whether it is about the message, its sender or this node."""
    after_dot: bool = False
    """The refusal came after the final dot: the host has read the message."""
    own_trouble: bool = False
    """The host reports a problem of its own: another exchanger of its domain may work."""


OnResult = Callable[[AttemptResult | Exception], None]
"""Receives the result of an attempt, or the exception if our own code raised one (MailDataLost, or a bug)."""


class AttemptHandle(Protocol):
    """An attempt that is under way."""

    def cancel(self) -> object:
        """Abandon the attempt: its `on_result` is not called any more. Does nothing if the attempt has ended."""
        ...


class AttemptTask:
    """Runs an attempt that has to wait in a task, and passes the outcome to `on_result`. An `AttemptHandle`.

    The caller keeps the handle until then, because the event loop holds only a weak reference to a task.
    """

    def __init__(self, attempt: Coroutine[None, None, AttemptResult], on_result: OnResult) -> None:
        self._on_result: OnResult | None = on_result
        self._task = asyncio.get_running_loop().create_task(attempt)
        self._task.add_done_callback(self._report)

    def cancel(self) -> None:
        """Cancel the task. `on_result` is not called any more."""
        self._on_result = None
        self._task.cancel()

    def _report(self, task: asyncio.Task[AttemptResult]) -> None:
        outcome: AttemptResult | Exception
        try:
            outcome = task.result()
        except asyncio.CancelledError:  # by `cancel`, or because the event loop is closing
            return
        except Exception as error:
            outcome = error
        if self._on_result is not None:
            self._on_result(outcome)
