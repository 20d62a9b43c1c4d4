"""Reads from a negative reply what it is about. Unclear replies are decided by other mail (`router.links.refusals`).

    reply                        read as
    421, to any command          SESSION: the host ends it; this says nothing about the message
    x.1.z, x.2.z                 MESSAGE: an address or a mailbox
    x.3.4, x.5.3, x.6.z          MESSAGE: its size, its number of recipients, its content
    everything else              UNCLEAR: it may be about the message, its sender, or this node

Subjects of status codes: RFC 3463 section 3. Many hosts give none, and one that refuses a client's address says so with
the codes that others have for spam (x.7.1).

A peer's 4yz at MAIL means that the peer is full. `blames_itself` recognises such replies, and those of exchangers after
which the next exchanger of the domain is tried:

    stage        the host's own trouble
    RCPT         421, x.3.z (its system)
    MAIL         421, no status, x.3.z, x.4.z, x.7.z
    DATA, dot    421, no status, x.3.z, x.4.z
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from router.decision import HopKind, OutcomeKind
from smtp_edge.reply import Reply

ADDRESS, MAILBOX, SYSTEM, NETWORK, CONTENT, POLICY = "1", "2", "3", "4", "6", "7"
UNNAMED = ""
ABOUT_THE_MESSAGE = frozenset({"3.4", "5.3"})
"""Message too big for system; too many recipients."""


class Subject(enum.Enum):
    """What a refusal is about, as far as the reply itself shows."""

    SESSION = enum.auto()
    MESSAGE = enum.auto()
    UNCLEAR = enum.auto()


@dataclass(frozen=True, slots=True)
class Fault:
    """The result of a refused transaction; the fields are those of `AttemptResult`."""

    kind: OutcomeKind
    unclear: bool
    own_trouble: bool


def find_fault(hop: HopKind, reply: Reply, replies: Sequence[Reply | None], stage: str) -> Fault:
    """`reply` ended the transaction, `replies` are those of its recipients."""
    own_trouble = blames_itself(reply, stage)
    if reply.code == 421 or (own_trouble and hop is HopKind.PEER):
        return Fault(OutcomeKind.HOP_TEMPFAIL, False, own_trouble)
    given = [answer for answer in replies if answer is not None]
    unclear = not any(answer.positive for answer in given) and any(
        read_subject(answer) is Subject.UNCLEAR for answer in given
    )
    return Fault(OutcomeKind.MESSAGE_REFUSED, unclear, own_trouble)


def read_subject(reply: Reply) -> Subject:
    """The subject of a negative reply to a command of a transaction."""
    if reply.code == 421:
        return Subject.SESSION
    _, _, detail = reply.status.partition(".")
    subject = detail.partition(".")[0]
    certain = subject in (ADDRESS, MAILBOX, CONTENT) or detail in ABOUT_THE_MESSAGE
    return Subject.MESSAGE if certain else Subject.UNCLEAR


def blames_itself(reply: Reply, stage: str) -> bool:
    """True if the host reports a problem of its own."""
    if reply.code == 421:
        return True
    if not reply.transient:
        return False
    _, _, detail = reply.status.partition(".")
    subject = detail.partition(".")[0]
    if stage == "RCPT":
        return subject == SYSTEM
    if stage == "MAIL":
        return subject in (UNNAMED, SYSTEM, NETWORK, POLICY)
    return subject in (UNNAMED, SYSTEM, NETWORK)
