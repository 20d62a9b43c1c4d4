"""Sends a notice by mail, straight through a working host of the mailbox's route.

The queue is left out, so notices do not pile up in it, and they leave even if the queue is what has failed.

A host is *doubtful* if it takes mail and may not deliver it. Such hosts are tried last, because the notice may be about
them. They are still tried, unlike for other mail: a host that is set aside may only suppress the canaries' address.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass
from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import format_datetime, parseaddr
from typing import NamedTuple

from router.class_ids import DIRECT_PREFIX
from router.decision import ACCEPTED, Hop, HopState
from router.engine import RoutingEngine
from router.links.measured_link import MeasuredLink
from router.policy import DestinationClass, RouteTable, Submission
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dsn import Reporter
from smtp_edge.core.dispatch.routing.courier import NOTICE_ID, Courier
from smtp_edge.features.notify.outlook import TAKES_NO_MAIL
from smtp_edge.features.notify.wording import Notice

HOSTS_MAX = 3
"""A notice tries this many sound hosts, and as many doubtful ones."""
ATTEMPT_S = 30.0
NO_OWN_HOST = "this node reaches no host of its route; only a node that has one can send it"
CLOSED = TAKES_NO_MAIL - {HopState.SET_ASIDE}


class Outcome(NamedTuple):
    """The result of an attempt to send a notice."""

    failure: str = ""
    """Why it has failed, or an empty string."""
    is_doubtful: bool = False
    """True if a doubtful host has taken it."""


@dataclass(frozen=True, slots=True)
class Suspects:
    """The names of the smart hosts that have an incident."""

    doubtful: Container[str] = ()
    refusing: Container[str] = ()
    """Those that fail to take some mail. If one of them takes a notice, it will deliver it."""


class Mailer:
    """Sends the notices of one node that go by mail."""

    def __init__(
        self, context: Context, engine: RoutingEngine, courier: Courier, get_table: Callable[[], RouteTable]
    ) -> None:
        self._context = context
        self._engine = engine
        self._courier = courier
        self._get_table = get_table

    async def send(self, to: str, notice: Notice, suspects: Suspects, *, is_repeat: bool = False) -> Outcome:
        """Send a notice. One that `is_repeat` has been through a doubtful host already, and takes none again."""
        content = build_letter(notice, to, self._context.configuration.reporting.reporter, self._context.clock())
        links = self._list_hosts(to, len(content), suspects)
        if links is None:
            return Outcome("no [[route]] takes mail for this address")
        if self.lacks_host(to):
            return Outcome(NO_OWN_HOST)
        sound = [link for link in links if not self._is_doubtful(link.hop, suspects)]
        doubtful = [link for link in links if link not in sound and not is_repeat]
        reasons = []
        for link in (*sound[:HOSTS_MAX], *doubtful[:HOSTS_MAX]):
            result = await self._courier.send(link, NOTICE_ID, self._sender, [to], content, timeout_s=ATTEMPT_S)
            if result.kind is ACCEPTED:
                return Outcome(is_doubtful=link in doubtful)
            reasons.append(f"{link.hop.name}: {result.reason or result.reply}")
        return Outcome("; ".join(reasons) or "no host of its route took mail from this node at that time")

    def has_sound_host(self, to: str, suspects: Suspects) -> bool:
        """Return True if a host that is not doubtful may take a notice now."""
        return any(not self._is_doubtful(link.hop, suspects) for link in self._list_hosts(to, 0, suspects) or ())

    def lacks_host(self, to: str) -> bool:
        """Return True if the hosts for an address are all `elsewhere`, or have only ever answered other nodes."""
        wanted = self._find_class(to, 0)
        if wanted is None:
            return False
        if wanted.class_id.startswith(DIRECT_PREFIX):
            return not self._engine.views.delivers_directly
        links = filter(None, (self._engine.link(Hop.parse(hop_id)) for hop_id in wanted.exits))
        return all(map(self._engine.causes.answers_only_others, links))

    def _find_class(self, to: str, size_bytes: int) -> DestinationClass | None:
        return self._get_table().classify(to.rpartition("@")[2].lower(), size_bytes, Submission(self._sender), to)

    @property
    def _sender(self) -> str:
        _, address = parseaddr(self._context.configuration.reporting.reporter.from_field)
        return address

    def _is_doubtful(self, hop: Hop, suspects: Suspects) -> bool:
        return (
            hop.name in suspects.doubtful
            or hop in self._engine.views.set_aside
            or hop in self._engine.deliverability.late
        )

    def _list_hosts(self, to: str, size_bytes: int, suspects: Suspects) -> list[MeasuredLink] | None:
        """Return the node's own exits that may take a notice, the best first, or None if it has no route."""
        engine = self._engine
        now = self._context.now()
        wanted = self._find_class(to, size_bytes)
        if wanted is None:
            return None
        engine.views.ensure_class(wanted.class_id)
        view = engine.views.find(wanted.class_id, now)
        links = [*view.exits, *self._list_set_aside(view.destination)]
        states = {link.hop: engine.conditions.judge(link, now, wanted.class_id).state for link in links}

        def rank(link: MeasuredLink) -> tuple[bool, bool, float]:
            return states[link.hop] is HopState.SET_ASIDE, link.hop.name in suspects.refusing, link.terms.cost

        return sorted((link for link in links if states[link.hop] not in CLOSED), key=rank)

    def _list_set_aside(self, destination: DestinationClass) -> list[MeasuredLink]:
        """Return the exits that the mail of a class could use if they were not set aside."""
        views = self._engine.views
        pin = views.pins.get(destination.class_id)
        hops = [hop for hop in views.set_aside if hop.id in destination.exits and hop not in views.drained]
        links = filter(None, (self._engine.link(hop) for hop in hops if pin is None or pin.hop == hop))
        return [link for link in links if destination.policy.refuse_exit(link.terms) is None]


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
