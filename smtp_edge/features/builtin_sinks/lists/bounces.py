"""Decides what a bounce (RFC 3464) means: that a member's address is dead, or that a post has failed.

Bounces can be forged, so each member's copy of a post has its own envelope sender with a secret tag (VERP). A bounce
counts only if it is sent to that address, which is known only to those who have seen the member's copy.
"""

from dataclasses import dataclass

from smtp_edge.base.replies.failures import join_failure, read_failure
from smtp_edge.base.smtp.report_mail import parse_report_mail
from smtp_edge.features.builtin_sinks.lists.addresses import MailingList, Role
from smtp_edge.features.builtin_sinks.lists.posts import POST_FIELD, decode_words
from smtp_edge.features.builtin_sinks.lists.store import Effect, State

FAILURES_MAX = 100
"""Most failed posts of which a list tells its owners in a day, because a member can make up bounces."""


@dataclass(frozen=True, slots=True)
class Bounce:
    """What a bounce says about one member's copy of a post."""

    is_hard: bool
    """True if the failure is permanent, and the member's address may be its cause."""
    reason: str
    """Why the post has failed. Empty if it has not, or if the reply blames the member's address for good."""
    post_id: str
    """What identifies the post. Empty if the bounce does not return its header."""
    subject: str
    status: str
    """The status code of the first failure. Empty if the message reports none."""


def read_bounce(content: bytes) -> Bounce:
    """Read what a bounce says about the copy of a post. `content` may be truncated."""
    report = parse_report_mail(content)
    is_hard = False
    reason = ""
    for failed in report.failed:
        words = join_failure(failed.diagnostic, failed.status)
        failure = read_failure(words, failed.recipient)
        is_permanent = failed.status.startswith("5.")
        is_hard = is_hard or (is_permanent and failure.may_be_of_address)
        if not (is_permanent and failure.is_of_address):
            reason = words or "(none is given)"
    post_id = report.get_returned(POST_FIELD.lower()) or report.message_id
    status = (decode_words(report.failed[0].status) or "(none is given)") if report.failed else ""
    return Bounce(is_hard, reason, post_id, decode_words(report.get_returned("subject")), status)


def take_failure(state: State, of: MailingList, member: str, bounce: Bounce) -> list[Effect]:
    """Return the notice that tells the owners of a failed post, unless they have had too many today."""
    if not state.may_answer(of.address_of(Role.OWNER), FAILURES_MAX):
        return []
    return [("failed", member, bounce.subject, bounce.reason)]


def take_bounce(state: State, of: MailingList, member: str) -> list[Effect]:
    """Record a hard bounce for a member of the list `of`, and suspend the member if that reaches `bounces_max`.

    Return the notices to send: one to the owners if the member was suspended, and otherwise none.
    """
    if not state.gets_mail(member) or state.count_bounce(member) < of.bounces_max:
        return []
    state.disable(member)
    return [("disabled", member)]
