"""Tells the words that plainly deny an address from the stock words that servers also use for other refusals.

RFC 5321 gives each reply code a sentence, such as "mailbox unavailable" for 550, and some providers put it before every
reply with that code. The functions take the result of `extract_words`, and a status code without its first digit.
"""

from smtp_edge.base.replies.phrases import Phrase

UNKNOWN_USER = (
    Phrase("no such user|recipient|mailbox|address|account|person|local"),
    Phrase("user|recipient|mailbox|addressee|address|account unknown"),
    Phrase("unknown user|recipient|mailbox|address|account|local"),
    Phrase("unknown or illegal alias|address|user"),
    Phrase("user|recipient|mailbox|address|account * not|doesnt exist"),
    Phrase("user|recipient|mailbox|address|account not found"),
    Phrase("doesnt have * account"),
    Phrase("recipientnotfound|recipnotfound|nosuchuser|userunknown"),
    Phrase("no mailbox * name"),
    Phrase("invalid recipient|recipients|mailbox"),
    Phrase("not a valid mailbox"),
)
"""The phrases that say that an address does not exist."""
PLAIN_STATUSES = ("1.1", "1.2", "1.3", "1.6", "1.10")
"""The status codes for a mailbox or domain that does not exist, and for a malformed address (RFC 3463, RFC 7505)."""
VAGUE_STATUSES = ("1.0", "2.0")
"""The status codes for "other" trouble with an address or a mailbox, which may as well be the sender's."""
_OPTED_OUT = Phrase("suppress~|unsubscribed")
_OTHER_CAUSES = (
    Phrase("try|send * later"),
    Phrase("try again in|after"),
    Phrase("retry|resend|tomorrow|come-back"),
    Phrase("temporar~|outage|maintenance|overload~"),
    Phrase("plus-tard|später|spaeter"),
    Phrase("policy|policies"),
)
"""The phrases that ask for a later try, or blame the host or one of its rules."""
_ADDRESSEE = Phrase("address|recipient~|user|mailbox|inbox|account|domain|exist")


def only_seems_to_deny(words: str, status: str) -> str:
    """Say why a smart host's 5yz reply that reads as about the recipient may be about any mail, or return ""."""
    is_plain = status in PLAIN_STATUSES or any(phrase.find(words) for phrase in (*UNKNOWN_USER, _OPTED_OUT))
    if is_plain or names_full_mailbox(words, status):
        return ""
    if cause := find_other_cause(words):
        return f'"{cause}"'
    return f"status 5.{status}" if status in VAGUE_STATUSES and not _ADDRESSEE.find(words) else ""


def find_other_cause(words: str) -> str:
    """Return the words in which a reply asks for a later try, or blames the host or its rules, or an empty string."""
    return next(filter(None, (phrase.find(words) for phrase in _OTHER_CAUSES)), "")


def names_full_mailbox(words: str, status: str) -> bool:
    """Return True if a reply about a recipient has the status of a full mailbox (RFC 3463), or words for it."""
    return status == "2.2" or not {"full", "quota", "overquota"}.isdisjoint(words.split())
