"""The applications of the site of `on_call`, and a ledger of what has become of each of their messages.

A simulated node has no listeners. So each message first passes a real login and a real filter in the node's process, as
an HTTP request does, and is then submitted as usual. The applications have no queue.
"""

import asyncio
import math
from dataclasses import dataclass
from functools import partial

from smtp_edge.auth.api import Authenticator
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.core.receive.listeners.listener import Listener, SharedListenerOptions
from smtp_edge.core.receive.session.auth import Credentials
from smtp_edge.envelope import Client
from smtp_edge.features.http.dialogue import Dialogue
from smtp_edge.features.http.problems import Problem
from smtp_edge.reply import Reply
from smtp_edge.simulation.smtp.message import read_bounced, read_content
from smtp_edge.sinks.api import Sink, Verdict
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from tests.support.simulation.on_call import APPLICATIONS_DOMAIN, Site

PASSWORD = "first-password"
LISTENER = ListenerSettings(name="submission", auth="users", auth_required=True)
DIALOGUE_S = 0.1
CONTENT = b"Subject: simulated\r\n\r\nSome text.\r\n"


@dataclass
class Application:
    """A client that logs in as `user`, and sends from that name's address."""

    user: str
    address: str
    password: str = PASSWORD
    verdict: Verdict | None = None
    """What the filter answers to its mail."""

    @property
    def sender(self) -> str:
        return f"{self.user}@{APPLICATIONS_DOMAIN}"


@dataclass
class Message:
    """A message of an application, all of which are good."""

    user: str
    node: str
    sent_at: float
    is_turned_away: bool = True
    has_bounced: bool = False
    """True if a host has taken its bounce."""
    left_at: float = math.inf


class Users(Authenticator):
    async def verify(self, user, password, client):
        return user if password == PASSWORD else None


class Filter(Sink):
    def __init__(self, applications: Applications) -> None:
        self._applications = applications

    async def mail(self, client, envelope):
        return self._applications.by_user[client.user].verdict


class WillingAcceptor:
    """Accepts each message that has passed the listener, without storing it."""

    def admit(self, _size_bytes):
        return None

    def check_recipient(self, *_):
        return None

    def receive(self, _message, on_reply):
        asyncio.get_running_loop().call_soon(on_reply, Reply(250, "Ok: queued as 1", "2.0.0"))

    def spool(self):
        raise AssertionError("the messages are small")


class Applications:
    """Submits the applications' mail to the nodes in turn, as a load balancer does."""

    def __init__(self, site: Site, *applications: Application) -> None:
        self.by_user = {application.user: application for application in applications}
        self.messages: dict[str, Message] = {}
        """The messages by their recipients, in the order of their submission."""
        self._mesh = site.mesh
        self._options = {}
        """The options of the listener in each process."""
        site.on_taken = self._note_taken

    def list_messages(self, user: str) -> list[Message]:
        return [message for message in self.messages.values() if message.user == user]

    def send(self, application: Application, domain: str) -> None:
        """Submit a message now, and run the simulation until the node has answered."""
        names = list(self._mesh.relays)
        node = names[len(self.list_messages(application.user)) % len(names)]
        to = f"user{len(self.messages)}@{domain}"
        message = Message(application.user, node, self._mesh.now)
        self.messages[to] = message
        self._mesh.relays[node].order(partial(self._converse, application, to))
        self._mesh.run(DIALOGUE_S)
        if not message.is_turned_away:
            self._mesh.send(node, to, sender=application.sender, user=application.user)

    async def _converse(self, application, to, node):
        if node not in self._options:
            self._options[node] = self._build_options(node)
        client = Client(application.address, listener=LISTENER.name, tls="TLSv1.3")
        dialogue = Dialogue(self._options[node], WillingAcceptor(), node.inbound._memory, client)
        try:
            await dialogue.greet()
            await dialogue.log_in(Credentials(application.user, application.password))
            await dialogue.address(application.sender, [to], len(CONTENT), is_ascii=True)
            await dialogue.send_data([CONTENT], "")
        except Problem:
            return
        finally:
            await dialogue.close()
        self.messages[to].is_turned_away = False

    def _build_options(self, node):
        shared = SharedListenerOptions(
            node.hostname,
            node.settings.queue,
            authenticators={LISTENER.auth: Users()},
            sinks=SinkChain([ConfiguredSink("filter", Filter(self))]),
            own_refusals=node.inbound._own_refusals,
        )
        listener = Listener(LISTENER, WillingAcceptor(), shared)
        listener.apply(listener.prepare(LISTENER, shared))
        return listener.session_options

    def _note_taken(self, job):
        for recipient in job.envelope.recipients:
            if message := self.messages.get(recipient.address):
                message.left_at = min(message.left_at, self._mesh.now)
        for parcel in read_bounced(read_content(job.data)):
            self.messages[parcel.recipient].has_bounced = True
