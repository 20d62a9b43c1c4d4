"""The admin calls with which an operator lists, adds and removes the addresses that get no mail."""

from collections.abc import Sequence

import structlog

from router.addresses import canonical_address, fold_text
from smtp_edge.admin.calls.handler import FAILED_PRECONDITION, INVALID_ARGUMENT, changes, reads
from smtp_edge.admin.client.answers import CallError
from smtp_edge.base.monitoring.amounts import join_some
from smtp_edge.base.replies.failures import WORDS_CHARACTERS_MAX
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.config.sections.feedback import SUPPRESS_MAX_S
from smtp_edge.features.feedback.report import strip_brackets
from smtp_edge.features.feedback.stored_list import ListFull, StoredList, SuppressedAddress
from smtp_edge.features.feedback.suppression import Entry, Origin
from smtp_edge.node.node import Node
from smtp_edge.reply import clean_text
from smtpmesh.admin.v1 import admin_pb2 as pb

log = structlog.get_logger()

TIME_MAX_S = 2**37
"""A later Unix time could not be shown as a date."""
LISTED_DEFAULT = 100
LISTED_MAX = 1000
"""The most entries in one response, and the most addresses in one request."""


@reads
async def list_suppressed(node: Node, request: pb.ListSuppressedRequest) -> pb.ListSuppressedResponse:
    """Return the suppressed addresses that contain a text: the newest ones, or a page of all."""
    feedback = node.feedback.running
    if feedback is None:
        return pb.ListSuppressedResponse()
    text = strip_brackets(request.containing)
    text = canonical_address(text) if "@" in text else fold_text(text)
    count_max = min(request.count_max or LISTED_DEFAULT, LISTED_MAX)
    if request.by_address:
        items = await feedback.stored_list.list_by_address(text, request.after, count_max)
        count = 0
    else:
        items, count = await feedback.stored_list.list_suppressed(text, count_max)
    response = pb.ListSuppressedResponse(count=count, has_feedback=True)
    for item in items:
        response.addresses.add(
            address=item.address,
            origin=item.entry.origin,
            by=item.entry.by,
            reason=item.entry.reason,
            since_unix_s=item.since_s,
            until_unix_s=item.until_s,
        )
    return response


@changes
async def suppress(node: Node, request: pb.SuppressRequest, by: str) -> pb.SuppressResponse:
    """Let no mail go to some addresses, at any node."""
    stored = _get_list(node)
    addresses = _read_addresses([entry.address for entry in request.entries] or request.addresses)
    if not 0 <= request.for_s <= SUPPRESS_MAX_S:
        raise CallError(f"an address can be suppressed for at most {SUPPRESS_MAX_S // 86400} days", INVALID_ARGUMENT)
    try:
        if request.entries:
            changed = await stored.restore(list(map(_read_entry, request.entries)))
        else:
            changed = await stored.suppress(addresses, by, request.reason, request.for_s)
    except ListFull as error:
        raise CallError(str(error), FAILED_PRECONDITION) from None
    log.warning("order", order="suppress", what=join_some(addresses), by=by)
    return pb.SuppressResponse(changed=changed)


@changes
async def unsuppress(node: Node, request: pb.SuppressRequest, by: str) -> pb.SuppressResponse:
    """Let some addresses get mail again, at all nodes."""
    addresses = _read_addresses(request.addresses)
    changed = await _get_list(node).unsuppress(addresses)
    log.warning("order", order="unsuppress", what=join_some(addresses), by=by)
    return pb.SuppressResponse(changed=changed)


def _get_list(node: Node) -> StoredList:
    if node.feedback.running is None:
        raise CallError("addresses are suppressed only with a section [feedback]", FAILED_PRECONDITION)
    return node.feedback.running.stored_list


def _read_addresses(texts: Sequence[str]) -> list[str]:
    """Return the canonical forms of a request's addresses, each once. Raises CallError."""
    if not 0 < len(texts) <= LISTED_MAX:
        raise CallError(f"a request must name from 1 to {LISTED_MAX} addresses", INVALID_ARGUMENT)
    return list(dict.fromkeys(map(_read_address, texts)))


def _read_entry(given: pb.SuppressedAddress) -> SuppressedAddress:
    """Check an entry of an export. Raises CallError."""
    address = _read_address(given.address)
    if given.origin not in tuple(Origin) or not 0 <= given.since_unix_s <= given.until_unix_s < TIME_MAX_S:
        raise CallError(f"the entry of {address} has an unknown origin or impossible times", INVALID_ARGUMENT)
    by = clean_text(given.by[:WORDS_CHARACTERS_MAX])
    entry = Entry(Origin(given.origin), by, clean_text(given.reason[:WORDS_CHARACTERS_MAX]))
    return SuppressedAddress(address, entry, given.since_unix_s, given.until_unix_s)


def _read_address(text: str) -> str:
    try:
        return canonical_address(parse_mailbox(strip_brackets(text), lenient=True))
    except SyntaxFault as fault:
        raise CallError(f"{text[:100]!r} is not an address: {fault}", INVALID_ARGUMENT) from fault
