"""Defines `Parts`, through which the modules that `Node` imports reach its parts without an import circle."""

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from gossip.pki.expiry import CertificateEnd
from gossip.transport.local_member import Gossip
from router.engine import RoutingEngine
from router.policy import RouteTable
from smtp_edge.base.monitoring.overload_monitor import OverloadMonitor
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import Settings
from smtp_edge.control.health.partial_failover import PartialFailovers
from smtp_edge.control.health.rate_refusals import RateRefusals
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.control.recovery.doubtful_transfers import DoubtfulTransfers
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.receive.inbound import Inbound
from smtp_edge.features.canary.canaries import Canaries
from smtp_edge.features.copies.second_copies import SecondCopies
from smtp_edge.features.feedback.switch import FeedbackSwitch
from smtp_edge.features.notify.notifier import Notifier
from smtp_edge.features.senders.control import SenderControl
from smtp_edge.node.events import EventFeed
from smtp_edge.node.world import World
from smtp_edge.setup.reload import Reloader
from smtp_edge.sinks.engine.chain import SinkChain


class Parts(Protocol):
    """The parts of a `Node`. Read them at each use, because they are built late and a reload replaces some."""

    acceptor: QueueAcceptor
    addresses: dict[str, str]
    canaries: Canaries
    context: Context
    copies: SecondCopies
    dispatcher: Dispatcher
    doubts: DoubtfulTransfers
    engine: RoutingEngine
    events: EventFeed
    feedback: FeedbackSwitch
    gossip: Gossip
    hostname: str
    inbound: Inbound
    notifier: Notifier
    overload: OverloadMonitor
    overrides: Overrides
    partial_failovers: PartialFailovers
    problems: Problems
    queue_commands: QueueCommands
    rate_refusals: RateRefusals
    reloader: Reloader
    senders: SenderControl
    settings: Settings
    sinks: SinkChain
    store: DatabaseStore
    table: RouteTable
    world: World

    def find_heirs(self) -> Mapping[str, Mapping[str, int]]: ...

    def list_member_names(self) -> Collection[str]: ...

    def list_certificate_ends(self) -> Sequence[CertificateEnd]: ...
