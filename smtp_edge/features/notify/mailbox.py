"""Sends a notice by mail, straight through a working host of the mailbox's route.

The queue is left out, so notices do not pile up in it, and they leave even if the queue is what has failed.
"""

from __future__ import annotations

from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import format_datetime, parseaddr

from router.decision import ACCEPTED, HopState
from router.engine import RoutingEngine
from router.links.measured_link import MeasuredLink
from router.policy import RouteTable, Submission
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dsn import Reporter
from smtp_edge.core.dispatch.routing.courier import Courier
from smtp_edge.features.notify.outlook import TAKES_NO_MAIL
from smtp_edge.features.notify.wording import Notice

NOTICE_ID = "notice"
"""What a notice has in place of a queue id."""
HOSTS_MAX = 3
ATTEMPT_S = 30.0


class Mailer:
    """Sends the notices of one node that go by mail."""

    def __init__(self, context: Context, engine: RoutingEngine, courier: Courier) -> None:
        self._context = context
        self._engine = engine
        self._courier = courier

    async def send(self, table: RouteTable, to: str, notice: Notice) -> str:
        """Send a notice, and return why no host has taken it, or an empty string."""
        reporter = self._context.configuration.reporting.reporter
        _, sender = parseaddr(reporter.from_field)
        content = build_letter(notice, to, reporter, self._context.clock())
        wanted = table.classify(to.rpartition("@")[2].lower(), len(content), Submission(sender), to)
        if wanted is None:
            return "no [[route]] takes mail for this address"
        reasons = []
        for link in self._list_working(wanted.class_id)[:HOSTS_MAX]:
            result = await self._courier.send(link, NOTICE_ID, sender, [to], content, timeout_s=ATTEMPT_S)
            if result.kind is ACCEPTED:
                return ""
            reasons.append(f"{link.hop.name}: {result.reason or result.reply}")
        return "; ".join(reasons) or "no host of its route took mail from this node at that time"

    def _list_working(self, class_id: str) -> list[MeasuredLink]:
        """Return the node's own exits that may take the mail of a class, the cheapest first and late ones last."""
        engine = self._engine
        now = self._context.now()
        engine.ensure_class(class_id)
        links = engine.view(class_id, now).exits
        states = {link.hop: engine.conditions.judge(link, now, class_id).state for link in links}
        working = [link for link in links if states[link.hop] not in TAKES_NO_MAIL]
        return sorted(working, key=lambda link: (states[link.hop] is HopState.LATE, link.terms.cost))


def build_letter(notice: Notice, to: str, reporter: Reporter, at: datetime) -> bytes:
    """Return a notice as a message in 7-bit text, which asks for no automatic reply (RFC 3834)."""
    message = EmailMessage(SMTP)
    message["From"] = reporter.from_field
    message["To"] = to
    message["Subject"] = notice.title
    message["Date"] = format_datetime(at)
    message["Message-ID"] = f"<{reporter.new_queue_id(at)}@{reporter.hostname}>"
    message["Auto-Submitted"] = "auto-generated"
    message.set_content(notice.body, cte="quoted-printable")
    return message.as_bytes()
