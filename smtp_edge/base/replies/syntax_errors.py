"""Recognises the replies with which servers refuse a malformed address or message, whatever their other words.

These rules apply only if neither the table nor the status code explains a reply. The codes 550 and 554 say nothing by
themselves, because providers also use them for caps and outages. The functions take the result of `extract_words`, and
a status code without its first digit.
"""

from router.reading import Stage
from smtp_edge.base.replies.denials import find_other_cause
from smtp_edge.base.replies.phrases import Phrase
from smtp_edge.reply import Reply

SYNTAX_CODES = (501, 504, 555)
"""The reply codes for a command whose argument is wrong (RFC 5321 section 4.2.2)."""
SYNTAX_STATUSES = ("", "0.0", "5.0", "5.2")
"""No status code, or one that names no other cause than the syntax (RFC 3463). 5.5.4 would blame a parameter."""
_NOT_THE_ADDRESS = (
    Phrase("parameter~|option~|extension~|notify|orcpt|dsn|implemented|unsupported|unrecogni~"),
    Phrase("sender~|from|hostname|client|auth~"),
)
"""What else a server may object to at RCPT. Postfix refuses the client's name and the sender only there."""
_NOT_THE_SYNTAX = (
    Phrase("now|currently|moment|timeout|timed"),
    Phrase("sending|service|unavailable|connect~|database|configuration"),
)
"""Words about the time or the provider's service, on which no error of syntax depends."""


def is_about_address_syntax(reply: Reply, stage: Stage, words: str, status: str) -> bool:
    """Return True for a syntax error at RCPT that blames nothing but the command's address."""
    if stage is not Stage.RCPT or reply.code not in SYNTAX_CODES or _names_other_cause(words, status):
        return False
    return not any(phrase.find(words) for phrase in _NOT_THE_ADDRESS)


def is_about_message_syntax(reply: Reply, stage: Stage, words: str, status: str) -> bool:
    """Return True for `554 Transaction failed:` after the final dot, which Amazon SES puts before its parser's errors.

    Without the colon, these are the stock words of RFC 5321 for any 554.
    """
    has_prefix = reply.code == 554 and reply.text.lower().startswith("transaction failed:")
    return has_prefix and stage is Stage.DOT and not _names_other_cause(words, status)


def _names_other_cause(words: str, status: str) -> bool:
    if status not in SYNTAX_STATUSES or find_other_cause(words):
        return True
    return any(phrase.find(words) for phrase in _NOT_THE_SYNTAX)
