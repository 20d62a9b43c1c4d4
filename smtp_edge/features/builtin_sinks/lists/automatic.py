"""Tells what people ask of a list from what programs send to it, by the header alone (RFC 3834).

    the message                                             as a post    as a command
    is a bounce, a receipt or an absence notice             is held      is ignored
    comes from a program, and answers nothing               passes       is ignored
    comes from a program with a List-Id, in a thread        passes       is ignored
    comes from the Unsubscribe button of a mail program                  is carried out

The subject is not read, because it is written for people, in any language.
"""

import re

from smtp_edge.base.smtp.mime.mime_parameters import find_keyword
from smtp_edge.sinks.api import Headers

_ROBOTS = re.compile(r"(?:mailer-daemon|owner-.*|.*-(?:request|bounces|owner)|no-?reply)(?:\+.*)?@.*", re.IGNORECASE)
_RESPONDER_FIELDS = ("x-autoreply", "x-autorespond", "x-list-administrivia")
"""The fields that some responders write in place of Auto-Submitted, and the one that marks the notices of lists."""
_RULE_FIELD = "x-ms-exchange-inbox-rules-loop"
_ANSWER_FIELDS = ("in-reply-to", "references", _RULE_FIELD)
"""The fields which show that another message has caused this one."""


def is_reply_of_a_program(headers: Headers, sender: str) -> bool:
    """Return True if a message is a bounce or an automatic reply rather than a post."""
    if _is_report(headers, sender) or any(name in headers for name in _RESPONDER_FIELDS):
        return True
    if _read(headers, "auto-submitted") in ("auto-replied", "auto-notified"):
        return True
    if "auto_reply" in (_read(headers, "precedence"), _read(headers, "x-precedence")):
        return True
    return _is_generated(headers) and _is_answer(headers) and not _is_from_tracker(headers)


def is_automatic(headers: Headers, sender: str) -> bool:
    """Return True if a message was sent by a program and must not get an automatic reply (RFC 3834 section 2)."""
    return is_reply_of_a_program(headers, sender) or _is_generated(headers) or _is_from_server(headers, sender)


def may_be_button(headers: Headers, sender: str) -> bool:
    """Return True if a mail program may have sent a request to leave for its user.

    Apple Mail marks such a request as `auto-replied`, although it refers to no message.
    """
    if _is_report(headers, sender) or _is_from_server(headers, sender):
        return False
    return "x-apple-unsubscribe" in headers or not _is_answer(headers)


def _is_report(headers: Headers, sender: str) -> bool:
    return not sender or _read(headers, "content-type") == "multipart/report"


def _is_from_server(headers: Headers, sender: str) -> bool:
    """Return True for the mail of another list, or of an address at which nobody reads answers."""
    return bool(_ROBOTS.fullmatch(sender)) or "list-id" in headers or _read(headers, "precedence") == "list"


def _is_from_tracker(headers: Headers) -> bool:
    """Return True if a message has a List-Id, as the threaded notices of issue trackers do and absence notices do not.

    The sink has already dropped mail that has the list's own List-Id.
    """
    return bool(headers.get("list-id")) and _RULE_FIELD not in headers


def _is_generated(headers: Headers) -> bool:
    """Return True if a program says that it has written the message."""
    if _read(headers, "auto-submitted") not in ("", "no"):
        return True
    if "list-id" in headers:  # lists put the other marks on the posts of people
        return False
    return _read(headers, "precedence") in ("bulk", "junk") or _read(headers, "x-auto-response-suppress") == "all"


def _is_answer(headers: Headers) -> bool:
    return any(map(headers.get, _ANSWER_FIELDS))


def _read(headers: Headers, name: str) -> str:
    return find_keyword(headers.get(name))
