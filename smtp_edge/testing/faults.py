"""The rules by which a provider refuses mail or hangs in a test. Simulated hosts and real stand-ins share them.

HostReply(550, recipient="gone@example.org")              no such mailbox
HostReply(451, "mail", sender="*@bulk.test")              one sender has to wait
HostReply(450, "mail", beyond_per_minute=10)              more than ten messages a minute
HostReply(554, "greeting")                                we are on its blocklist
HostReply(554, "dot", status="5.7.1", text="spam")        a content filter
HostReply("554 Sending paused for this account", "data")  a reply exactly as a provider gives it
"""

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from fnmatch import fnmatchcase
from typing import Literal, get_args

from smtp_edge.base.replies.parsing import parse_refusal
from smtp_edge.reply import Reply

HangStage = Literal["greeting", "ehlo", "starttls", "auth", "mail", "rcpt", "data", "dot"]
Stage = Literal["connect", "greeting", "ehlo", "auth", "mail", "rcpt", "data", "dot"]
"""The point of an SMTP session at which a host replies. `connect` is another name for `greeting`."""
SESSION_STAGES: tuple[Stage, ...] = ("connect", "greeting", "ehlo", "auth")
MINUTE_S = 60.0
NO_MAILBOX = "5.1.1"
OPENING_STAGES = (*SESSION_STAGES, "starttls")
"""The stages that a session passes only once, before its first message."""


@dataclass(frozen=True, slots=True)
class HostReply:
    """A rule that makes a provider in a test give a negative reply. Raises ValueError if the reply is impossible."""

    code: int | str
    """The SMTP reply code, which must be 4xx or 5xx, or the whole reply. After 421 the host closes the connection.

    A whole reply is given as it is written, and may have several lines. `status` and `text` are not used then.
    """
    at: Stage = "rcpt"
    _: KW_ONLY
    sender: str = "*"
    """The reply is given only for this reverse-path. `*` stands for any characters."""
    recipient: str = "*"
    """The reply is given only for this forward-path. This needs the stage `rcpt`, `data` or `dot`."""
    beyond_per_minute: int = 0
    """A rate limit: if it is not 0, the reply is given only once this many commands were accepted in the last minute.

    Depending on the stage, it counts connections, messages or recipients.
    """
    status: str = ""
    """The enhanced status code. The default is 5.1.1 for a 550 to RCPT, and otherwise x.7.1."""
    text: str = "Refused"

    def __post_init__(self) -> None:
        if isinstance(self.code, int) and not 400 <= self.code <= 599:
            raise ValueError(f"a host refuses with 4xx or 5xx, not with {self.code}")
        if self.at not in get_args(Stage):
            raise ValueError(f"at {self.at!r}: a host answers at {', '.join(get_args(Stage))}")
        if self.at in SESSION_STAGES and self.sender != "*":
            raise ValueError(f"at the {self.at} a host does not know the sender: refuse it at mail")
        if self.at in (*SESSION_STAGES, "mail") and self.recipient != "*":
            raise ValueError(f"at {self.at} a host does not know the recipients: refuse them at rcpt")
        if self.beyond_per_minute < 0:
            raise ValueError(f"beyond_per_minute is a number of messages, not {self.beyond_per_minute}")
        self.reply  # noqa: B018  (an enhanced status that does not fit the code)

    @property
    def reply(self) -> Reply:
        """The reply as the client reads it."""
        if isinstance(self.code, str):
            return parse_refusal(self.code)
        status = self.status or (NO_MAILBOX if (self.code, self.at) == (550, "rcpt") else f"{self.code // 100}.7.1")
        return Reply(self.code, self.text, status)

    def concerns(self, sender: str, recipient: str) -> bool:
        """Return True if the reply applies to this sender and recipient."""
        return matches(sender, self.sender) and matches(recipient, self.recipient)


class ReplyChooser:
    """Applies the rules of one host, and counts the commands for those that have `beyond_per_minute`."""

    def __init__(self) -> None:
        self._passed_at: dict[HostReply, deque[float]] = defaultdict(deque)

    def choose(self, rules: Sequence[HostReply], stage: str, sender: str, recipient: str, now: float) -> Reply | None:
        """Return the reply of the first rule that applies at this stage, or None."""
        for rule in rules:
            if rule.at == stage and rule.concerns(sender, recipient) and not self._is_within_limit(rule, now):
                return rule.reply
        return None

    def _is_within_limit(self, rule: HostReply, now: float) -> bool:
        """Return True, and count the command, if a rule with `beyond_per_minute` still lets it pass."""
        recent = self._passed_at[rule]
        while recent and recent[0] <= now - MINUTE_S:
            recent.popleft()
        if len(recent) >= rule.beyond_per_minute:
            return False
        recent.append(now)
        return True


@dataclass(eq=False, kw_only=True)
class HangRule:
    """Makes a server keep a session open without answering one of its steps. `Mesh.hang` describes the fields."""

    at: HangStage
    share: float = 1.0
    sender: str = "*"
    recipient: str = "*"
    delay_s: float = math.inf
    keeps: bool = True

    def __str__(self) -> str:
        parts = [f"at {self.at}"]
        if self.delay_s < math.inf:
            parts.append(f"for {self.delay_s:g} s")
        if self.share < 1:
            parts.append(f"in {self.share:.0%} of its sessions")
        if (self.sender, self.recipient) != ("*", "*"):
            parts.append(f"with mail from {self.sender} to {self.recipient}")
        return " ".join(parts)

    def selects(self, sender: str, recipients: Sequence[str]) -> bool:
        """Return True if a message with this envelope may hang."""
        return matches(sender, self.sender) and any(matches(address, self.recipient) for address in recipients)

    def find_mistake(self, name: str) -> str:
        """Return the reason why no session with the server `name` could meet this hang, or an empty string."""
        if not 0 < self.share <= 1:
            return f"share must be above 0 and at most 1, not {self.share:g}"
        if not self.delay_s > 0:
            return f"delay_s must be above 0, not {self.delay_s:g}"
        if self.at in OPENING_STAGES and self.sender != "*":
            return f"at {self.at}, {name} does not know the sender: let it hang at mail"
        if self.at in (*OPENING_STAGES, "mail") and self.recipient != "*":
            return f"at {self.at}, {name} does not know the recipients: let it hang at rcpt"
        if self.at != "dot" and not self.keeps:
            return f"at {self.at}, {name} has no message to keep: `keeps` is for a hang at dot"
        return ""


@dataclass(frozen=True, slots=True)
class Faults:
    """All that is wrong with a running stand-in."""

    replies: tuple[HostReply, ...] = ()
    hangs: tuple[HangRule, ...] = ()
    reply_delay_s: float = 0.0
    """The time from the final dot to its reply."""
    swallowed_share: float = 0.0
    """The part of the mail that gets 250 and is never delivered."""
    error_rate: float = 0.0
    """The part of the messages whose MAIL command gets 451."""
    blocked: frozenset[str] = frozenset()
    """The IP addresses of the clients whose connections are closed at once."""
    error_interval: int = 0
    """If this is 3, the final dot of every third message gets 451. Unlike `error_rate`, it is not random."""
    late_s: float = 0.0
    """The time from the 250 until a late message is delivered."""
    late_share: float = 0.0
    """The part of the mail that is late."""

    @property
    def stages(self) -> set[str]:
        """The stages at which sessions are refused or hang."""
        failing = {"mail"} if self.error_rate else set()
        if self.error_interval:
            failing.add("dot")
        return failing | {reply.at for reply in self.replies} | {hang.at for hang in self.hangs}


def describe_replies(rules: Sequence[HostReply]) -> str:
    """Return what a host answers with these rules, for a timeline."""
    return ", ".join(f"{rule.reply} at {rule.at}" for rule in rules) or "all mail with 250"


def matches(text: str, pattern: str) -> bool:
    """Return True if a text fits a pattern in which `*` stands for any characters. Case is ignored."""
    return fnmatchcase(text.lower(), pattern.lower())
