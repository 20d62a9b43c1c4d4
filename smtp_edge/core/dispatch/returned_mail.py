"""Notices mail that has left the cluster and comes back through a listener, from its Received fields.

Mail may return for good reasons, such as a content filter or a forwarding address. But a smart host or a foreign backup
MX may also hand mail for a domain whose primary MX host is down back to this cluster, again and again, until the limit
on Received fields bounces it. A *visit* is a run of Received fields that members of the cluster wrote.

    earlier visits for the same recipients    if they are delivered directly to MX hosts
    1 or more                                 the log has `message.returned` (also for other routes)
    2 or more                                 `smtpmesh health` warns
    4 or more                                 the client gets 451, so it keeps the mail and retries the better MX host

Mail that listeners of the cluster have accepted `ROUNDS_REFUSED` times in a row, with no other server in between, has a
next hop that leads back here. It gets 451 whatever its route, so the node that sends it keeps it, and `health` warns.
Each listener that a route names allows one more round, because it may be a step in a chain of content filters.
A listener with `omit_received` adds its field after all to a message that keeps coming, so that its rounds count too.

Anybody can write Received fields, so those of a client that may not relay lead only to a note. If such a client is
really a node of the cluster, the warning comes from that node, when its smart host answers with the 451. A content
filter that returns such a client's mail cannot be told from that case, so behind one, forged fields lead to a warning.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection
from itertools import takewhile

import structlog

from smtp_edge.base.monitoring.causes import NOTE, WARNING, Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.smtp.headers.message_id import find_message_id
from smtp_edge.base.smtp.headers.received import FROM_PEER
from smtp_edge.envelope import ReceivedMessage
from smtp_edge.reply import Reply

log = structlog.get_logger()

MARK = b" (smtpmesh) with "
"""Text that is in every Received field of a node. A header without it needs no check."""
VISITS_WARNED = 2
"""`smtpmesh health` warns of mail for MX hosts that has come back to the cluster this often."""
VISITS_REFUSED = 4
"""Mail for MX hosts that has come back this often is refused."""
FIELDS_PER_VISIT_MAX = 4
"""A longer run of Received fields counts as several visits, since a member may have sent to another's listener."""
ROUNDS_REFUSED = 4
"""Fewer rounds may be intended, because a content filter need not add a Received field before it returns mail."""
UNTRACED_MAX = 10_000
"""Most messages without a Received field of ours whose arrivals are counted. The table is cleared when full."""
SHOWN_S = 900.0
LATELY = f"in the last {SHOWN_S / 60:.0f} minutes"
"""The findings outlast their cause, so their texts say what has happened, and not that mail still waits."""
LOOPING = Reply(451, "mail loops back to this relay: its next hop is the relay itself", "4.4.6")
CIRCLING = Reply(451, "this message keeps coming back to this cluster; try a better MX host later", "4.4.6")

_RECEIVED = re.compile(rb"^received:.*(?:\n[ \t].*)*", re.IGNORECASE | re.MULTILINE)
_OURS = re.compile(rb"\sby (\S{1,255}) \(smtpmesh\) with \S{1,20} id \S{1,64}?(?:\s{1,4}for <([^>]{1,255})>)?;")


class ReturnedMail:
    """Reports messages that come back to the cluster. `find_names` returns the host names of its members."""

    def __init__(self, problems: Problems, find_names: Callable[[], Collection[str]]) -> None:
        self._problems = problems
        self._find_names = find_names
        self._untraced = Counter[int]()

    def is_repeated(self, message: ReceivedMessage) -> bool:
        """Count a message that is to get no Received field, and return True if it has come often enough for a loop."""
        if len(self._untraced) >= UNTRACED_MAX:
            self._untraced.clear()
        header = message.data.header
        key = hash((find_message_id(header) or header, *(item.address for item in message.envelope.recipients)))
        self._untraced[key] += 1
        return self._untraced[key] > ROUNDS_REFUSED

    def check(self, message: ReceivedMessage, class_ids: Collection[str], routed_listeners: int = 0) -> Reply | None:
        """Report a client's message if it has been here before, and return a refusal if it goes round in a circle.

        Received fields show two kinds of loop. In rounds, the message comes straight back without passing another
        server, and each listener that a route names allows one more, for content filters. In visits, it may have passed
        other servers, which counts as a loop only for mail that is delivered to MX hosts.
        """
        recipients = [recipient.address for recipient in message.envelope.recipients]
        names = self._find_names()
        client = message.client.address
        if count_rounds(message.data.header, names, recipients) >= ROUNDS_REFUSED + routed_listeners:
            text = (
                f"mail of {', '.join(class_ids)} has looped {LATELY}: its next hop handed it straight back to the "
                f"listener {message.client.listener}, from {client}; check host and port of the route's smart hosts"
            )
            self._show(message, ", ".join(class_ids), text, "own listener")
            return LOOPING
        visits = count_visits(message.data.header, names, recipients)
        if not visits:
            return None
        # Event message.returned: A client's message has passed through this cluster before, which may be a mail loop.
        log.info("message.returned", client=client, visits=visits, classes=list(class_ids))
        mx_class = next((class_id for class_id in class_ids if class_id.startswith("mx:")), "")
        if mx_class and visits >= VISITS_WARNED:
            text = (
                f"mail for {mx_class.removeprefix('mx:')} has left this cluster and kept coming back from {client} "
                f"{LATELY}; check the domain's MX records, mx.own_names and the route's smart hosts"
            )
            self._show(message, mx_class.removeprefix("mx:"), text, "returned")
        return CIRCLING if mx_class and visits >= VISITS_REFUSED else None

    def _show(self, message: ReceivedMessage, subject: str, text: str, key: str) -> None:
        """Report a mail loop in `smtpmesh health`: as a warning, or as a note if the client is not trusted to relay."""
        level = WARNING
        if message.stranger:  # a key of its own keeps the note from replacing a warning
            level = NOTE
            key = f"{key}, stranger"
            text = f"{text}; the client may not relay, and may have forged this"
        self._problems.show(Cause.MAIL_LOOP, subject, text, level=level, lasts_s=SHOWN_S, key=key)


def report_loop(problems: Problems, class_id: str, host: str, reply: Reply | None) -> None:
    """Warn if a smart host has deferred mail of a class with the status for a routing loop (RFC 3463 3.5)."""
    if reply is not None and reply.status == LOOPING.status:
        text = f"mail of {class_id} has looped {LATELY}: check host and port of {host}, which answered {reply}"
        problems.show(Cause.MAIL_LOOP, class_id, text, lasts_s=SHOWN_S, key="own listener")


def count_rounds(header: bytes, names: Collection[str], recipients: Collection[str]) -> int:
    """Return how often listeners of the nodes `names` have accepted a message since it last saw another server."""
    wanted = {None, *(address.encode() for address in recipients)}
    run = takewhile(lambda field: _is_ours(field, names, wanted), _RECEIVED.findall(header))
    return sum(FROM_PEER.encode() not in field for field in run)


def count_visits(header: bytes, names: Collection[str], recipients: Collection[str]) -> int:
    """Return how often a message has passed through the nodes called `names` on its way to `recipients`.

    A Received field names its recipient only if there is just one, so visits for several recipients cannot be told
    apart, and all count for a message that has several.
    """
    wanted = {address.encode() for address in recipients} | ({None} if len(recipients) > 1 else set())
    visits = run = 0
    for field in _RECEIVED.findall(header):
        if not _is_ours(field, names, wanted):
            run = 0
            continue
        # Consecutive fields of our nodes are one visit, but a very long run of them counts as several.
        visits += run % FIELDS_PER_VISIT_MAX == 0
        run += 1
    return visits


def _is_ours(field: bytes, names: Collection[str], recipients: Collection[bytes | None]) -> bool:
    ours = _OURS.search(field)
    return ours is not None and ours[1].decode("latin-1").lower() in names and ours[2] in recipients
