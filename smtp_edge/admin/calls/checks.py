"""The admin calls with which an operator tests a smart host, or the targets of notices."""

from itertools import zip_longest

import structlog

from gossip.machines import machine_name
from router.decision import Hop, HopKind
from router.links.measured_link import MeasuredLink
from smtp_edge.admin.calls.handler import FAILED_PRECONDITION, INVALID_ARGUMENT, NOT_FOUND, changes
from smtp_edge.admin.client.answers import CallError
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.node.node import Node
from smtpmesh.admin.v1 import admin_pb2 as pb

log = structlog.get_logger()

TEST_ID = "test"
"""What a test message has in place of a queue id."""
RECIPIENTS_MAX = 10
TIMEOUT_DEFAULT_S = 60.0
TIMEOUT_MAX_S = 240.0


@changes
async def send_via(node: Node, request: pb.SendViaRequest, operator: str) -> pb.SendViaResponse:
    """Offer a message to one smart host, whatever its state, and return the replies."""
    link = _find_own_host(node, request.host)
    if not 1 <= len(request.recipients) <= RECIPIENTS_MAX:
        raise CallError(f"a test needs 1 to {RECIPIENTS_MAX} recipients", INVALID_ARGUMENT)
    sender = request.sender and _parse_address(request.sender)
    recipients = list(map(_parse_address, request.recipients))
    content = b"\r\n".join(request.content.splitlines()) + b"\r\n"
    timeout_s = min(request.timeout_s, TIMEOUT_MAX_S) if request.timeout_s > 0 else TIMEOUT_DEFAULT_S
    result = await node.courier.send(link, TEST_ID, sender, recipients, content, timeout_s=timeout_s)
    reason = result.reason or str(result.reply or result.kind)
    # Event admin.host_tested: An operator has sent a message with `smtpmesh send --via`.
    log.info("admin.host_tested", by=operator, next_hop=link.hop.id, sender=sender, to=recipients, reply=reason)
    response = pb.SendViaResponse(remote=result.remote)
    refusal = result.reply if result.reply is not None and not result.reply.positive else None
    for index, (recipient, own) in enumerate(zip_longest(recipients, result.replies)):
        if index in result.left_out:
            response.replies.add(recipient=recipient, text="the host takes fewer recipients in one message")
        elif reply := own or refusal:
            response.replies.add(recipient=recipient, code=reply.code, text=str(reply).partition(" ")[2])
        else:
            response.replies.add(recipient=recipient, text=reason)
    return response


def _find_own_host(node: Node, name: str) -> MeasuredLink:
    """Return the link to a smart host of this node. Raises CallError if it has none of that name."""
    names = [host.name for host in node.settings.smart_host if not host.elsewhere and host.name != EVENTS_CLASS]
    link = node.engine.link(Hop(HopKind.SMART_HOST, name)) if name in names else None
    if link is None:
        text = f"this node has no smart host {name[:80]!r}; it has: {', '.join(names) or 'none'}"
        users = node.engine.causes.list_users(Hop(HopKind.SMART_HOST, name))
        if machines := sorted({machine_name(record.info) for record, _ in users}):
            text += f"; run the command at {' or '.join(machines)}"
        raise CallError(text, NOT_FOUND)
    return link


@changes
async def send_test_notice(node: Node, _request: pb.SendTestNoticeRequest, _operator: str) -> pb.SendTestNoticeResponse:
    """Send a test to each target of `[notify]`."""
    reasons = await node.notifier.send_test(node.settings.node.name)
    if not reasons:
        raise CallError("nobody is told: set notify.to or notify.urls_file, and reload", FAILED_PRECONDITION)
    targets = [pb.NoticeTarget(name=name, failure=reason) for name, reason in reasons.items()]
    return pb.SendTestNoticeResponse(targets=targets)


def _parse_address(given: str) -> str:
    try:
        return parse_mailbox(given)
    except SyntaxFault as fault:
        raise CallError(f"{given[:80]!r} is not an address: {fault}", INVALID_ARGUMENT) from fault
