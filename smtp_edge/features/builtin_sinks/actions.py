"""The actions that Postfix's access(5) and header_checks(5) tables have in common, such as HOLD and REDIRECT.

The text of an action may contain what a pattern has captured from the mail, so it is checked before each use.
"""

import re
from dataclasses import dataclass, field

import structlog

from smtp_edge.base.smtp.address import parse_mailbox
from smtp_edge.sinks.api import Discard, Disconnect, Message, Notify, Quarantine, Reject, Tables, TempFail
from smtp_edge.sinks.message.fields import Field, make_field

log = structlog.get_logger()

Refusal = Reject | TempFail | Disconnect

TEXT_MAX = 400
"""Most characters of an action's text in a reply, whose line may have 512 octets (RFC 5321 section 4.5.3.1.5)."""
ADDITIONS_MAX = 100
"""Most header fields, and most blind recipients, that actions add to one message. Further ones are left out."""
MISCONFIGURED = TempFail("Server configuration problem", 451, "4.3.5")
LOOKUP_FAILED = TempFail("Temporary lookup failure", 451, "4.3.0")
_STATUS = re.compile(r"([45]\.\d{1,3}\.\d{1,3})(?:\s+|\Z)", re.ASCII)
_UNPRINTABLE = re.compile(r"[^ -~]")
_LINE_END = re.compile(r"\r?\n(?:([ \t])|)")


def split_action(result: str) -> tuple[str, str]:
    """Split a table's result into its first word, in upper case, and the rest."""
    word, *rest = result.split(None, 1) or [""]
    return word.upper(), "".join(rest).strip()


def split_status(text: str, default: str) -> tuple[str, str]:
    """Return the enhanced status code with which a text begins, or else `default`, and the rest of the text."""
    match = _STATUS.match(text)
    return (match[1], text[match.end() :]) if match else (default, text)


def build_refusal(code: int, status: str, text: str) -> Refusal:
    """Build the verdict for a 4yz or 5yz code. The class of `status` is made to fit, and the text printable."""
    text = to_printable(text)
    status = f"{code // 100}{status[1:]}"
    if code == 421:
        return Disconnect(text)
    return Reject(text, code, status) if code >= 500 else TempFail(text, code, status)


def to_printable(text: str) -> str:
    """Return a text as one line of ASCII with at most `TEXT_MAX` characters."""
    return _UNPRINTABLE.sub("?", " ".join(text.split())[:TEXT_MAX])


def parse_field(text: str) -> Field:
    """Parse `Name: value`, in which each line end becomes a fold. Raises ValueError."""
    name, colon, value = text.partition(":")
    if not colon:
        raise ValueError("the text is not a header field such as `X-Note: value`")
    return make_field(name.rstrip(" \t"), _LINE_END.sub(lambda end: "\r\n" + (end[1] or "\t"), value.strip()))


@dataclass(slots=True)
class Effects:
    """What the actions so far will do to a message, for all of its recipients."""

    discard: bool = False
    hold: str = ""
    """The reason for holding the message, or an empty string."""
    redirect: str = ""
    blind: list[str] = field(default_factory=list)
    prepended: list[Field] = field(default_factory=list)

    def record(self, word: str, text: str) -> bool:
        """Record an action, or return False if `word` is none of these. An action with a bad text is only logged."""
        try:
            match word:
                case "DISCARD":
                    self.discard = True
                case "HOLD":
                    self.hold = self.hold or to_printable(text) or "held by a table"
                case "REDIRECT":
                    self.redirect = parse_mailbox(text)
                case "BCC":
                    self.blind = list(dict.fromkeys([*self.blind, parse_mailbox(text)]))[:ADDITIONS_MAX]
                case "PREPEND":
                    self.prepended = list(dict.fromkeys([*self.prepended, parse_field(text)]))[:ADDITIONS_MAX]
                case "WARN":
                    # Event action.noted: An access table or a header check has the action `WARN` or `INFO`.
                    log.warning("action.noted", text=to_printable(text))
                case "INFO":
                    log.info("action.noted", text=to_printable(text))
                case _:
                    return False
        except ValueError as error:
            # Event action.ignored: An action of an access table or a header check cannot be carried out.
            log.warning("action.ignored", action=word, reason=to_printable(str(error)))
        return True

    def apply(self, message: Message) -> Discard | Quarantine | None:
        """Edit a message, and return the verdict about it."""
        if self.discard:
            return Discard()
        if self.prepended:
            message.fields = (*self.prepended, *message.fields)
        if self.redirect:
            for recipient in message.envelope.recipients:
                message.remove_recipient(recipient.address)
            message.add_recipient(self.redirect, notify=Notify.FAILURE | Notify.DELAY)
        else:
            for address in self.blind:
                message.add_recipient(address)
        return Quarantine(self.hold) if self.hold else None


def has_hold(*tables: Tables) -> bool:
    """Return True if a table has the action HOLD, as far as that is known without a look-up."""
    return any(value.upper().split()[:1] == ["HOLD"] for each in tables for value in each.list_values())
