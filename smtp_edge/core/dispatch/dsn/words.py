"""Writes the subject of a bounce and the part that explains the result to a human reader."""

import textwrap
from collections.abc import Iterator, Sequence
from email.utils import format_datetime

from smtp_edge.core.dispatch.dsn.text import one_line
from smtp_edge.core.queue.entry import QueueEntry, RecipientAction, RecipientResult

WIDTH = 74
INDENT = "    "
_SUBJECTS = {
    RecipientAction.FAILED: "Your message could not be delivered",
    RecipientAction.DELAYED: "Your message is delayed",
    RecipientAction.RELAYED: "Your message was passed on",
    RecipientAction.EXPANDED: "Your message went to a list",
    RecipientAction.DELIVERED: "Your message was delivered",
}
"""The subject for each action, most serious first. The most serious action of a bounce decides its subject."""
_WORDS = {
    RecipientAction.FAILED: "Your message could not be delivered to the recipients below. It will not be tried again.",
    RecipientAction.DELAYED: "Your message could not be delivered to the recipients below so far. You need not do "
    "anything: delivery is tried until {until}.",
    RecipientAction.RELAYED: "Your message was passed on to the mail system of the recipients below, "
    "which sends no further reports.",
    RecipientAction.EXPANDED: "Your message was accepted for the recipients below and sent on to their members.",
    RecipientAction.DELIVERED: "Your message was delivered to the recipients below.",
}
_DOUBLE = (
    "A message with an empty sender, most likely a report such as this one, could not be delivered to the recipients "
    "below. Nobody else is told: this copy is for the postmaster."
)
_HEADER_ONLY = (
    "Only the header of the message is returned. Its content may be the reason for the refusal, and would get this "
    "report refused too."
)


def build_subject(results: Sequence[RecipientResult], *, double: bool) -> str:
    gravest = next(action for action in _SUBJECTS if any(result.action is action for result in results))
    return "Undeliverable report" if double else _SUBJECTS[gravest]


def explain(entry: QueueEntry, results: Sequence[RecipientResult], hostname: str, *, double: bool) -> list[str]:
    """Return the lines of a bounce that explain the results to a human reader.

    `double` means that the failed message had no sender, so that the text is for the postmaster.
    """
    lines = [f"This is the mail relay {hostname}."]
    for action in _SUBJECTS:
        group = [result for result in results if result.action is action]
        if group:
            text = _DOUBLE if double else _WORDS[action].format(until=format_datetime(entry.expires_at))
            lines += ["", *textwrap.wrap(text, WIDTH)]
            for result in group:
                lines += ["", *_explain_one(result)]
    if any(result.blames_content for result in results):
        lines += ["", *textwrap.wrap(_HEADER_ONLY, WIDTH)]
    return lines


def _explain_one(result: RecipientResult) -> Iterator[str]:
    """Yield the lines of a bounce that name one recipient, and quote what the servers have replied."""
    yield f"<{one_line(result.recipient.address)}>"
    if result.reply is not None:
        host = result.remote.partition("[")[0]
        said = f"{one_line(host)} said: " if host else ""
        lines = textwrap.wrap(said + one_line(str(result.reply)), WIDTH - len(INDENT), break_long_words=False)
        for other in result.others:
            lines += textwrap.wrap(one_line(other), WIDTH - len(INDENT), break_long_words=False)
        yield from (INDENT + line for line in lines)
