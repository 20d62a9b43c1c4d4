"""Decides what a bounce, a warning or a notice may quote of the message that it is about. It does no I/O.

A report must arrive, so it does not get the restriction of that message. It therefore quotes the subject and the text
only if its own way keeps that restriction anyway. Otherwise it names the message by its Message-ID.
"""

import re
from collections.abc import Iterable

from router.policy import ANY_WAY, RoutePolicy
from router.value import replace, value
from smtp_edge.config.provider_demands import demands_tls
from smtp_edge.core.queue.entry import QueueEntry
from smtp_edge.core.queue.restriction import Restriction

_NAMING_FIELD = re.compile(
    rb"^(?:Message-ID|Date|X-smtpmesh-Post)[ \t]*:.*\n(?:[ \t].*\n)*", re.IGNORECASE | re.MULTILINE
)


@value
class ReportWay:
    """Where a report may go."""

    policy: RoutePolicy = ANY_WAY
    hop_ids: frozenset[str] = frozenset()
    """Its only exits. Empty if they are not known."""


UNKNOWN_WAY = ReportWay()


def may_quote(entry: QueueEntry, restrictions: Iterable[Restriction], way: ReportWay = UNKNOWN_WAY) -> bool:
    """Return True if a report on this way may quote a message whose deliveries have these restrictions."""
    if entry.envelope.requiretls or demands_tls(entry.data.header):  # no report insists on TLS to its recipient
        return False
    return keeps_all(way, restrictions)


def keeps_all(way: ReportWay, restrictions: Iterable[Restriction]) -> bool:
    """Return True if a way leads through no host or node that one of the restrictions forbids."""
    return all(_keeps(way, restriction) for restriction in restrictions)


def build_naming_header(entry: QueueEntry) -> bytes:
    """Return the header fields by which people and programs can find a message, and which tell nothing of it."""
    return b"".join(_NAMING_FIELD.findall(entry.received_field + entry.data.header)) + b"\r\n"


def _keeps(way: ReportWay, restriction: Restriction) -> bool:
    demanded = replace(restriction.policy, above_bytes=0)
    if way.policy.combine(demanded) != way.policy.combine(ANY_WAY):
        return False
    binding = restriction.binding
    if binding is None or binding.by_recipient:
        return True
    if not way.hop_ids:
        return False
    return way.hop_ids.isdisjoint(binding.avoided) if binding.avoided else way.hop_ids <= set(binding.hop_ids)
