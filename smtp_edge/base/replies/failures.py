"""Reads why mail has failed from the words that a bounce or a provider's report quotes. This module does no I/O.

The words are usually a reply of the recipient's server, but the report does not say which command that reply answered.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from router.addresses import canonical_address
from router.reading import About, Stage
from smtp_edge.base.replies.phrases import Phrase, extract_words
from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext, ReplyReader
from smtp_edge.reply import Reply, clean_text

WORDS_CHARACTERS_MAX = 500
"""The words of a report are cut to this length."""
UNKNOWN_USER_STATUSES = ("5.1.1", "5.1.6")
"""The status codes for a mailbox that does not exist, and for one that has moved for good (RFC 3463 section 3.2)."""
POLICY_STATUS = "5.7."
"""The beginning of the status codes for security and policy (RFC 3463 section 3.8)."""
_UNKNOWN_USER = (
    "no such user|recipient|mailbox|address|account|person|local",
    "user|recipient|mailbox|addressee|address|account unknown",
    "unknown user|recipient|mailbox|address|account|local",
    "unknown or illegal alias|address|user",
    "user|recipient|mailbox|address|account * not|doesnt exist",
    "user|recipient|mailbox|address|account not found",
    "doesnt have * account",
    "recipientnotfound|recipnotfound|nosuchuser|userunknown",
    "no mailbox * name",
    "invalid recipient|recipients|mailbox",
    "not a valid mailbox",
)
_BY_STATUS = {
    "5.4.1": Phrase("recipient address rejected access denied"),
    "5.5.0": Phrase("mailbox unavailable"),
    "5.1.0": Phrase("address rejected"),
}
"""How Microsoft 365, Outlook.com and Cisco's gateways refuse an address that is not in their directory."""
_OTHER_CAUSE = (
    "full|quota|overquota|storage|space|temporar~|disabled|suspended|locked|frozen|suppress~",
    "spam|blocked|blacklist~|blocklist~|policy|preferences|sender|relaying",
    "domain * exist|found",
)
"""Words with which a reply names or hints at a cause that may pass, or that does not lie in the address."""
_CLEAR = tuple(map(Phrase, _UNKNOWN_USER))
_UNCLEAR = tuple(map(Phrase, _OTHER_CAUSE))
_TYPE = re.compile(r"^[\w-]{1,20} ?; ?")
"""Matches the type of a diagnostic code (RFC 3464 section 2.3.6)."""
_CODE = re.compile(r"(?:^|said: | (?=\d{3}-'))([45][0-5]\d)(?=[ :-]|$)[ :'-]*")
"""Matches the code of a reply at the start, or after the words with which Postfix and Cisco's gateways quote it."""
_SUBJECT = re.compile(r"<([^\s<>@]+@[^\s<>@]+)>")
"""Matches the address with which Postfix and Sendmail begin a refusal."""
_STATUS = re.compile(r"(?<![\w.])[45]\.\d{1,3}\.\d{1,3}(?!\.?\d)")


@dataclass(frozen=True, slots=True)
class Failure:
    """Why a recipient's server has not taken a message."""

    about: About
    reply: Reply
    is_unknown_user: bool
    """True if the words clearly say that the address does not exist."""

    @property
    def may_be_of_address(self) -> bool:
        """Whether the words blame the recipient, or name no cause and have no status code of a policy."""
        is_unexplained = self.about is About.UNKNOWN and not self.reply.status.startswith(POLICY_STATUS)
        return self.about is About.RECIPIENT or is_unexplained


def join_failure(words: str, status: str = "") -> str:
    """Return the words of a report as one bounded line, which has the `status` code unless the words name their own."""
    line = " ".join(clean_text(words[: 4 * WORDS_CHARACTERS_MAX].replace("\n", " ")).split())
    line = _TYPE.sub("", line)
    code = _STATUS.match(status.strip())
    if code is not None and not _STATUS.search(line):
        line = f"{line} ({code[0]})" if line else code[0]
    return line[:WORDS_CHARACTERS_MAX]


def read_failure(words: str, recipient: str = "", reader: ReplyReader = SHIPPED_READER) -> Failure:
    """Read the result of `join_failure`. Words without any code count as a permanent failure."""
    reply = _build_reply(words)
    context = ReplyContext(from_destination=True, addresses=(recipient,))
    # The phrases for the final dot come first, because a listed link must not be taken for a listed address.
    about = reader.read(reply, Stage.DOT, context).about
    if about is About.UNKNOWN:
        about = reader.read(reply, Stage.RCPT, context).about
    return Failure(about, reply, about is About.RECIPIENT and names_unknown_user(reply, recipient))


def names_unknown_user(reply: Reply, recipient: str) -> bool:
    """Return True if a reply about a recipient clearly says that the address does not exist."""
    words = extract_words(reply.text, (recipient,))
    if not reply.permanent or any(phrase.find(words) for phrase in _UNCLEAR):
        return False
    subject = _SUBJECT.match(reply.text)
    if subject and recipient and canonical_address(subject[1]) != canonical_address(recipient):
        return False  # the recipient exists, and forwards its mail to an address that does not
    phrases = (*_CLEAR, _BY_STATUS[reply.status]) if reply.status in _BY_STATUS else _CLEAR
    return reply.status in UNKNOWN_USER_STATUSES or any(phrase.find(words) for phrase in phrases)


def _build_reply(words: str) -> Reply:
    """Return the reply that some words quote, without what the reporting server has put in front of it."""
    code = _CODE.search(words)
    text = words[code.end() :] if code else words
    status = _STATUS.search(text) or _STATUS.search(words)
    number = int(code[1]) if code else 550
    if code is None and status is not None and status[0].startswith("4"):
        number = 450
    fits = status is not None and status[0].startswith(str(number // 100))
    return Reply(number, _STATUS.sub(" ", text).strip(), status[0] if status and fits else "")
