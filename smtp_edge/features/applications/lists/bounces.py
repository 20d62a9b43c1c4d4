"""Decides which bounces (RFC 3464) mean that a list member's address no longer accepts mail.

Bounces can be forged, so each member's copy of a post has its own envelope sender with a secret tag (VERP). A bounce
counts only if it is sent to that address, which is known only to those who have seen the member's copy.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable

from smtp_edge.base.replies.failures import join_failure, read_failure
from smtp_edge.base.smtp.report_mail import Failed, parse_report_mail
from smtp_edge.features.applications.lists.addresses import MailingList
from smtp_edge.features.applications.lists.store import Effect, State
from smtp_edge.sinks.api import verp_tag


def find_member(tag: str, key: str, members: Iterable[str]) -> str:
    """Return the list member whom the tag in a bounce address identifies, or an empty string if there is none.

    `key` is the list's secret, from which the tags are derived.
    """
    known = tag.encode("utf-8", "surrogateescape")
    return next((member for member in members if hmac.compare_digest(verp_tag(key, member).encode(), known)), "")


def is_hard(report: bytes) -> bool:
    """Return True if a bounce message reports a permanent failure of the address. `report` may be truncated."""
    return any(map(_blames_address, parse_report_mail(report).failed))


def _blames_address(failed: Failed) -> bool:
    failure = read_failure(join_failure(failed.diagnostic, failed.status), failed.recipient)
    return failed.status.startswith("5.") and failure.may_be_of_address


def take_bounce(state: State, of: MailingList, member: str) -> list[Effect]:
    """Record a hard bounce for a member of the list `of`, and suspend the member if that reaches `bounces_max`.

    Return the notices to send: one to the owners if the member was suspended, and otherwise none.
    """
    if not state.gets_mail(member) or state.count_bounce(member) < of.bounces_max:
        return []
    state.disable(member)
    return [("disabled", member)]
