"""Keeps the target of an alias out of the reports that go to the sender (RFC 3464 sections 2.3.2 and 4.2).

Whoever forwards mail to a private address does not expect strangers to learn that address from a bounce. The report
therefore names the address that the sender wrote, and keeps only the codes of the reply: the reply's text and the
server's name often give the target away. The history of the message has all details for the operator.
"""

import re
from collections.abc import Sequence
from dataclasses import replace

from router.addresses import canonical_address
from smtp_edge.core.dispatch.dsn.text import decode_xtext
from smtp_edge.core.queue.entry import QueueEntry, RecipientResult
from smtp_edge.reply import Reply

_UTF8_ESCAPE = re.compile(r"\\x\{(10[0-9A-F]{4}|[0-9A-F]{2,5})\}")
_FOR_CLAUSE = re.compile(rb"\r\n\tfor <[^<>\r\n]*>(?=;\r\n)")


def conceal_targets(entry: QueueEntry, results: Sequence[RecipientResult]) -> list[RecipientResult]:
    """Return the results with each target replaced by its alias. Equal results for one alias become one.

    A recipient is a target if its ORCPT names another address. If the mail came directly from a client, that client has
    set ORCPT and knows both addresses, so nothing is concealed. Mail from a peer may have been forwarded by that peer.
    """
    if not (entry.trace or entry.parent_id):
        return list(results)
    concealed = (_conceal(result) for result in results)
    return list({(result.recipient, result.action, result.reply): result for result in concealed}.values())


def remove_for_clauses(content: bytes) -> bytes:
    """Remove the recipient from the Received fields of a message, where other nodes have named the target."""
    end = content.find(b"\r\n\r\n")
    end = len(content) if end < 0 else end
    return b"".join([_FOR_CLAUSE.sub(b"", content[:end]), memoryview(content)[end:]])


def _conceal(result: RecipientResult) -> RecipientResult:
    """Return a recipient's result under the alias that the sender wrote (ORCPT), so that a bounce hides its target.

    The reply's text and the server's name are removed too. A recipient that was not forwarded is unchanged.
    """
    kind, _, written = result.recipient.orcpt.partition(";")
    alias = decode_xtext(written)
    if kind.lower() == "utf-8":
        alias = _UTF8_ESCAPE.sub(lambda found: chr(int(found[1], 16)), alias)
    if not alias or canonical_address(alias) == canonical_address(result.recipient.address):
        return result
    reply = result.reply
    if reply is not None:
        outcome = "accepted" if reply.positive else "did not accept"
        reply = Reply(reply.code, f"this address is forwarded, and its destination {outcome} the message", reply.status)
    return replace(result, recipient=replace(result.recipient, address=alias), reply=reply, remote="", others=())
