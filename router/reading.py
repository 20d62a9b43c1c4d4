"""Defines `Reading`, which says what a negative SMTP reply is about, and `Silence`, which says that none came.

`smtp_edge.base.replies` derives a reading from the text of a reply, and `router.refusals` decides what follows from it.
"""

import enum
from dataclasses import dataclass


class About(enum.StrEnum):
    """What a server objects to when it gives a negative reply."""

    RECIPIENT = "recipient"
    """The recipient's address or mailbox."""
    CONTENT = "content"
    """The header or body of the message, such as a virus or a missing field."""
    SIZE = "size"
    """The size of the message, or its number of recipients."""
    SENDER = "sender"
    """The sender's address or domain. Other senders may be accepted."""
    ACCOUNT = "account"
    """Our account at a provider: it is paused, is not logged in, or has used up its quota for a day or longer."""
    ADDRESS = "address"
    """The network address or name of this node, such as its entry in a blocklist."""
    RATE = "rate"
    """Too much mail in a period."""
    CONNECTIONS = "connections"
    """Too many connections at once, or too many messages on one connection."""
    HOST = "host"
    """The server itself: it has a fault, is busy, or greylists."""
    UNKNOWN = "unknown"
    """The reply does not say what the server objects to."""


ABOUT_THE_MESSAGE = frozenset({About.RECIPIENT, About.CONTENT, About.SIZE})
"""The readings that blame the message itself, so that another provider would not help."""
ABOUT_THE_EXIT = frozenset({About.ACCOUNT, About.ADDRESS, About.HOST})
"""The readings that concern all mail which this node sends to a host."""
ABOUT_A_LIMIT = frozenset({About.RATE, About.CONNECTIONS})
"""The readings that ask this node to slow down."""


class Stage(enum.StrEnum):
    """The point of an SMTP session at which a reply was given."""

    CONNECT = "connect"
    """Before MAIL: the greeting, EHLO, STARTTLS or AUTH."""
    MAIL = "mail"
    RCPT = "rcpt"
    DATA = "data"
    """The DATA command, before the server has seen the message."""
    DOT = "dot"
    """The end of the message, or an early reply while the message was being sent."""

    def follows(self, other: Stage) -> bool:
        """Return True if this stage comes later in a session than another."""
        stages = list(Stage)
        return stages.index(self) > stages.index(other)


class Step(enum.StrEnum):
    """A step of an attempt at which a next hop can be silent. Each value completes the words "hangs at"."""

    CONNECT = "connect"
    GREETING = "the greeting"
    EHLO = "EHLO"
    STARTTLS = "STARTTLS"
    AUTH = "AUTH"
    MAIL = "MAIL"
    RCPT = "RCPT"
    DATA = "DATA"
    MAIL_DATA = "the mail data"
    DOT = "the final dot"
    TRANSFER = "a transfer"
    """A peer has been sent a whole message."""
    REQUEST = "a request to its API"
    """A provider's API has been sent a whole message."""


@dataclass(frozen=True, slots=True)
class Silence:
    """A report that a smart host or peer has been silent in an attempt for much longer than it usually is."""

    step: Step
    silent_s: float
    patience_s: float
    """How long the hop may be silent at this step before that is reported."""
    can_leave: bool
    """True if the hop cannot have the message yet, so that sending it elsewhere causes no duplicate."""

    def __str__(self) -> str:
        return f"silent at {self.step} for {self.silent_s:.1f} s"


class Move(enum.Enum):
    """What an attempt does after a `Silence`. Unless it stays, it ends as TIMEOUT, or as IN_DOUBT after the dot."""

    STAY = enum.auto()
    LEAVE = enum.auto()
    """The message leaves, and the current step of its session may run to its end."""
    CLOSE = enum.auto()
    """The message leaves, and its connection is closed."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The interpretation of one negative SMTP reply."""

    about: About
    stage: Stage
    permanent: bool = False
    """True for a 5yz reply, and False for 4yz."""
    matched: str = ""
    """What led to the reading, for operators: a quoted phrase of the table, or a status or reply code."""
    period_s: float = 0.0
    """The period of the limit or quota that the reply names, such as 60 for "per minute"; 0 if it names none."""
    wait_s: float = 0.0
    """The wait that the reply asks for, such as 90 for "try again in 90 seconds"; 0 if it names none."""
    per_session: bool = False
    """True if the reply names a limit for one connection, so that a new connection may go on at once."""
    from_destination: bool = False
    """True if the reply came from an MX host or an LMTP server, which speaks for the recipient, unlike a provider."""
    of_stranger: bool = False
    """True if a client that may not relay can have caused the reply, which then says nothing about other mail."""
    names_full_mailbox: bool = False
    """True if the reply says that the recipient's mailbox is full, which no other exit can change."""
    denies_relaying: bool = False
    """True if the host will not relay to the recipient. That may be so for our account, or only for this domain."""
    is_objection: bool = False
    """True for a smart host's 5yz reply that says nothing about other hosts (`router.refusals.objections`)."""
    names_form: bool = False
    """True if the words of an objection blame the form or the signatures of the message."""
    hints_at_verdict: bool = False
    """True if a 4yz reply in unknown words has some of a verdict, so that no other provider should get the message."""

    @property
    def may_be_host_fault(self) -> bool:
        """True for a 5yz reply that a host may give to good mail during an outage, or while a cap is full.

        A mail store is believed if it gives a reason. Replies about limits bounce nothing anyway.
        """
        if not self.permanent or self.of_stranger or self.about in ABOUT_THE_MESSAGE | ABOUT_A_LIMIT:
            return False
        return self.about is About.UNKNOWN or not self.from_destination

    @property
    def may_mean_typo(self) -> bool:
        """True if a host may answer a wrong address so. Some hosts check the addresses only after the final dot."""
        return self.denies_relaying or (self.about is About.UNKNOWN and self.stage in (Stage.RCPT, Stage.DOT))

    @property
    def may_mean_bad_mail(self) -> bool:
        """True if a host that works may give this reply to a message that no host would take."""
        blames_nothing_else = self.about in ABOUT_THE_MESSAGE or self.about is About.UNKNOWN
        return self.permanent and (blames_nothing_else or self.denies_relaying)

    @property
    def defers_recipient(self) -> bool:
        """True for a 4yz reply that blames the recipient, as for a full mailbox or a domain that is not found."""
        return self.about is About.RECIPIENT and not self.permanent

    @property
    def is_of_one_message(self) -> bool:
        """True if the reply blames the message or its sender, so that other mail may well pass."""
        return self.stage is not Stage.CONNECT and (self.about in ABOUT_THE_MESSAGE or self.about is About.SENDER)

    @property
    def is_verdict(self) -> bool:
        """True if a smart host refuses what the message carries, which holds for all its recipients."""
        return self.about is About.CONTENT and not (self.is_objection or self.from_destination)

    @property
    def may_be_verdict(self) -> bool:
        """True if the host may object to what the message carries, and so also to a bounce that encloses it."""
        gives_no_reason = self.about is About.UNKNOWN and self.stage is Stage.DOT and not self.from_destination
        return self.permanent and (self.about is About.CONTENT or gives_no_reason)

    @property
    def is_unexplained_objection(self) -> bool:
        """True for an objection that may be a verdict in unknown words."""
        return self.is_objection and not self.names_form and self.about is not About.SIZE

    @property
    def is_greylisting(self) -> bool:
        """True if the host defers this pair of sender and recipient only because it is new (RFC 6647)."""
        names_greylisting = "grey" in self.matched or "gray" in self.matched
        return self.about is About.HOST and not self.permanent and names_greylisting

    def __str__(self) -> str:
        return f"about {self.about}: {self.matched}" if self.matched else f"about {self.about}"


def blames_address(reading: Reading | None) -> bool:
    """Return True if a reply of an MX host is, or may well be, about the address from which this node connects.

    An unexplained 4yz reply to MAIL does not count, because that is how some hosts greylist.
    """
    if reading is None:
        return False
    unexplained = reading.about is About.UNKNOWN and reading.stage is Stage.MAIL and reading.permanent
    return unexplained or reading.about is About.ADDRESS
