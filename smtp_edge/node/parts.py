"""Creates the components of a node, such as its queue, listeners and router, and connects them to each other.

They are started and stopped by `running.Node`.
"""

from __future__ import annotations

import contextlib
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from gossip.linkstate import NodeId, NodeInfo, Snapshot, WaitingMail
from gossip.pki.identity import Identity, IdentityError, Member, certificate_der, node_id_of
from gossip.settings import GossipSettings
from gossip.status import EventKind, GossipEvent
from gossip.transport.service import GossipService
from router.decision import Hop, Transition
from router.engine import RoutingEngine
from router.limits.limit import Limit
from smtp_edge import __version__
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.overload import Overload
from smtp_edge.base.monitoring.overload_monitor import OverloadMonitor
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.replies.reader import ReplyReader
from smtp_edge.base.runtime.watched_files import FileOwner, Watched
from smtp_edge.base.storage.errors import StoreFaultKind
from smtp_edge.base.storage.spool import Spool, read_whole
from smtp_edge.config.load import find_hostname
from smtp_edge.config.routes import build_exits, build_router_settings, build_site_policy, build_table, find_classes
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import find_advertised
from smtp_edge.config.workers import Worker
from smtp_edge.control.limit_keeper import LimitKeeper
from smtp_edge.control.memo_writer import MemoWriter
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.overrides_file import FILE as OVERRIDES_FILE
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.context import Configuration, Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.dispatch.routing.drain import DrainHandover, may_leave
from smtp_edge.core.dispatch.routing.reclassify import Reclassifier
from smtp_edge.core.dispatch.routing.routing_shell import DeliveryTargets, RoutingShell
from smtp_edge.core.dispatch.routing.site_shell import SiteShell
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.queue.classify import ROUTES_FILE
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.receive.inbound import Inbound
from smtp_edge.core.send.dns.own_hosts import OwnHosts, find_own_hosts, list_receiving
from smtp_edge.core.send.outbound import Outbound
from smtp_edge.features.copies.record import CopiesRecord, load_record
from smtp_edge.features.senders.control import SenderControl
from smtp_edge.node.backends import create_store
from smtp_edge.node.errors import blame
from smtp_edge.node.events import EventFeed
from smtp_edge.node.route_events import DrainWatch, describe_transition
from smtp_edge.node.services import Services
from smtp_edge.node.world import World
from smtp_edge.sinks.engine.bindings import check_alone, check_exits, digest_of, load_bindings
from smtp_edge.sinks.engine.chain import Binding, SinkChain
from smtp_edge.sinks.engine.mesh_router import MeshRouter

if TYPE_CHECKING:
    from smtp_edge.features.events.writer import EventWriter
    from smtp_edge.features.http.options import HttpOptions
    from smtp_edge.features.provider_apis.client import ApiClient


class NodeParts(ABC):
    """Creates the components of a node (queue, listeners, dispatcher, gossip and others) and connects them.

    They are available as attributes. This class does not start them; `running.Node` does. If the node has several
    worker processes, each has its own instance with its own `settings`. A configuration reload changes the settings and
    components in place.
    """

    def __init__(self, settings: Settings, world: World, worker: Worker) -> None:
        self.settings, self.world, self.worker = settings, world, worker
        self.hooks = Hooks()
        self.identity = blame("cluster", lambda: Identity.load(*cluster_files(settings)))
        self.identity_files = blame("cluster", lambda: self.watch_identity(settings))
        self.counters = Counters()
        self.problems = Problems()
        self.addresses: dict[str, str] = {}
        """Where the node listens for peers, metrics and admin calls: name -> host:port. Filled as it starts."""
        self.events = EventFeed(lambda node: self.gossip.name_of(node), lambda: datetime.now(UTC))
        self._http: HttpOptions | None = None
        self._event_writer: EventWriter | None = None
        self._drain_watch = DrainWatch()
        self._snapshot = Snapshot("")
        self.hostname = find_hostname(settings)
        self.table = build_table(settings)
        self._build_queue()
        self._build_routing()
        self._build_dispatch()
        self._build_senders()
        self._apis: ApiClient | None = None
        self.configure_apis(settings)

    # -- changes that concern the whole node ---------------------------------------------------------------------------

    @abstractmethod
    def _on_overload(self, overload: Overload) -> None: ...
    @abstractmethod
    async def _on_drain(self, draining: bool) -> None: ...
    @abstractmethod
    def _on_gossip_event(self, event: GossipEvent) -> None: ...
    @abstractmethod
    def _add_calls(self, server: grpc.aio.Server) -> None: ...

    # -- built once ----------------------------------------------------------------------------------------------------

    def _build_queue(self) -> None:
        data_dir, queue = self.settings.node.data_dir, self.settings.queue
        blame("node.data_dir", lambda: data_dir.mkdir(parents=True, exist_ok=True, mode=0o700))
        self.queue_ids = QueueIds(self.identity.node_id)
        self.spool = Spool(data_dir / "queue")
        self.copies_record = blame("node.data_dir", lambda: load_record(data_dir / "queue"))
        if queue.copies > 1 and self.copies_record is None:
            self.copies_record = CopiesRecord()
        self.store = create_store(
            data_dir / "queue",
            queue,
            name=self.worker.queue_name(self.settings.node.name),
            copied=queue.copies > 1 or (self.copies_record is not None and bool(self.copies_record.keepers)),
        )
        self.overload = OverloadMonitor(
            queue,
            data_dir,
            workers=self.worker.count,
            entries=lambda: self.store.entries_count,
            trouble=lambda: self.store.trouble.reason if self.store.trouble is not None else "",
            refusing=lambda: self.store.trouble is None or self.store.trouble.kind is not StoreFaultKind.AWAY,
            on_change=self._on_overload,
            now=time.monotonic,
        )

    def _build_routing(self) -> None:
        settings, rng = self.settings, random.Random()
        self.engine = RoutingEngine(
            node_id=self.identity.node_id,
            node_name=settings.node.name,
            table=self.table,
            exits=build_exits(settings),
            settings=replace(build_router_settings(settings), clock_offset_s=time.time() - time.monotonic()),
            rng=rng,
            now=time.monotonic(),
            tags=settings.node.tags,
        )
        self.outbound = Outbound(
            settings,
            hostname=self.hostname,
            identity=self.identity,
            clock=lambda: datetime.now(UTC),
            rng=random.Random(),
            token_folder=self.worker.shared_dir(settings.node.data_dir) / "oauth",
            own_hosts=self._find_own_hosts,
            exits=self.hooks.exits,
        )
        self.engine.configure_sites(build_site_policy(settings))
        self.targets = DeliveryTargets(settings, self.engine.sites)
        self.routing = RoutingShell(
            self.engine,
            self.targets,
            self.outbound.client,
            backlogs=self.store.moving,
            classes_of=lambda hop: find_classes(self.table, hop, self.store.backlog_counts()),
            now=time.monotonic,
            record_attempt=self.counters.record_attempt,
            on_transition=self._publish_transition,
            on_limits=lambda: self.limits.note_change(),
        )
        self.limits = LimitKeeper(
            settings.node.data_dir,
            self.engine,
            self.problems,
            now=time.monotonic,
            clock=lambda: datetime.now(UTC),
            apply=self.targets.limit_recipients,
            forgotten=lambda: self.gossip.standing().forgotten,
            name_of=lambda node: self.gossip.name_of(NodeId(node)),
        )
        self.overrides = Overrides(
            settings.node.data_dir / OVERRIDES_FILE,
            self.engine,
            hosts=[host.name for host in settings.smart_host],
            act=self.routing.act,
            on_drain=self._on_drain,
            publish=self.publish_order,
            now=time.monotonic,
        )
        gossip = settings.gossip
        self.gossip = GossipService(
            self.identity,
            GossipSettings(listen=gossip.listen, advertise=gossip.advertise, join=gossip.join),
            state_path=settings.node.data_dir / "gossip.state",
            on_change=self._on_snapshot,
            on_session=self.routing.on_session,
            on_event=self._on_gossip_event,
            find_waiting=self._find_waiting,
            add_calls=self._add_calls,
        )
        self.memos = MemoWriter(self.store.runs, lambda: self.store.commits_count, self.gossip.leave_memo)

    def _apply_reported_limits(self, hop: Hop, limits: Sequence[Limit]) -> None:
        if self.engine.limits.report(hop, limits, time.monotonic()):
            self.limits.note_change()

    def _find_own_hosts(self) -> OwnHosts:
        snapshot = self._snapshot if self._snapshot.nodes else self.gossip.snapshot()
        return find_own_hosts(snapshot, self.identity.node_id)

    def _on_snapshot(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self.routing.on_snapshot(snapshot)
        for event in self._drain_watch.compare(snapshot):
            self.events.publish(event)

    def _publish_transition(self, name: str, change: Transition) -> None:
        self.events.publish(describe_transition(self.identity.node_id, name, change))

    def _find_waiting(self) -> Iterator[WaitingMail]:
        for item in self.store.waiting():
            if item.count and item.oldest_at is not None:
                yield WaitingMail(item.class_id, item.count, int(item.oldest_at.timestamp()))

    def _build_dispatch(self) -> None:
        settings, queue = self.settings, self.settings.queue
        self._mesh_router = MeshRouter(self.engine, time.monotonic)
        self.sinks = blame("sink", lambda: self.build_sinks(settings))
        reporting = self.build_reporting()
        self.configuration = Configuration(
            self.table, self.sinks, hostname=self.hostname, queue=queue, reporting=reporting
        )
        self.configuration.reader = ReplyReader(settings.reply)
        self.context = context = Context(
            node_id=self.identity.node_id,
            configuration=self.configuration,
            store=self.store,
            spool=self.spool,
            client=self.outbound.client,
            observer=self.routing,
            target_of=self.targets.find,
            new_queue_id=self.queue_ids.new,
            counters=self.counters,
            hooks=self.hooks,
            problems=self.problems,
            reclassify=self._reclassify,
        )
        self.dispatcher = Dispatcher(context)
        self.queue_commands = QueueCommands(context, self.dispatcher)
        self.routing.connect(self.dispatcher, self.gossip)
        self.sites = SiteShell(self.engine, self.outbound.client, self.dispatcher, self.problems, time.monotonic)
        self.routing.after_mx_attempts = self.sites.after_attempts
        self.handover = DrainHandover(
            context, self.dispatcher, may_leave=lambda class_id: may_leave(self.engine, class_id, time.monotonic())
        )
        self.acceptor = QueueAcceptor(
            context, self.dispatcher, self.overload.refuse, member_names=lambda: self._find_own_hosts().every.names
        )
        self.reclassifier = Reclassifier(context, self.dispatcher, settings.node.data_dir / ROUTES_FILE)
        # Each worker has its own queue, so only one may serve HTTP: another would not know an Idempotency-Key.
        if self.worker.number == 1:
            self.hooks.listeners["http"] = self._build_http_sessions
        self.inbound = Inbound(
            settings,
            self.acceptor,
            self.acceptor.for_peers(),
            hostname=self.hostname,
            identity=self.identity,
            sinks=self.sinks,
            on_refusal=self.store.finder.record_refusal,
            protocols=self.hooks.listeners,
        )
        self.configure_events()

    def _build_http_sessions(self, listener: ListenerSettings) -> Callable[..., Any]:
        """Return the function that builds the sessions of an HTTP listener. Blocks, because it imports aiohttp."""
        from smtp_edge.features.http.options import HttpOptions
        from smtp_edge.features.http.session import build_sessions

        if self._http is None:
            self._http = HttpOptions(self.settings.node.name, self.settings.node.data_dir, self.store.find_request)
        return build_sessions(self._http, listener)

    def _build_senders(self) -> None:
        self._worker_ids = frozenset(self._read_worker_ids())
        self.senders = SenderControl(
            self.settings.node.data_dir,
            identity=self.identity,
            gossip=self.gossip,
            context=self.context,
            dispatcher=self.dispatcher,
            commands=self.queue_commands,
            publish=lambda text: self.events.publish(GossipEvent(EventKind.SENDER, self.identity.node_id, text)),
            rights_of=self._find_rights,
        )

    def _find_rights(self, member: Member) -> str:
        return "change" if member.node_id in self._worker_ids else self.settings.admin.peers

    def _read_worker_ids(self) -> Iterator[NodeId]:
        """Yield the node ids of this machine's workers, which take each other's stops whatever `admin.peers` says."""
        for path in self.worker.list_certificates(self.settings.cluster.certificate):
            with contextlib.suppress(OSError, IdentityError):  # that worker cannot run either
                yield node_id_of(certificate_der(path.read_bytes()))

    def _reclassify(self) -> None:
        """Start assigning stored mail to the current routes, because they have changed since it was stored."""
        self.reclassifier.begin()

    # -- built again when the configuration changes --------------------------------------------------------------------

    def build_reporting(self) -> Reporting:
        """Build the retry policy and the settings for bounces from the current configuration."""
        settings, queue = self.settings, self.settings.queue
        reporter = Reporter(
            hostname=self.hostname,
            node_id=self.identity.node_id,
            new_queue_id=self.queue_ids.new,
            class_of=lambda recipient: self.acceptor.class_of(recipient),
            lifetime=timedelta(seconds=queue.lifetime_s),
            read=lambda data: read_whole(data, settings.dsn.return_bytes_max),
            double_bounces_to=settings.dsn.double_bounces_to,
        )
        return Reporting(RetryPolicy.from_settings(queue), reporter)

    def configure_events(self) -> None:
        """Attach a writer of delivery events for the current settings, if they ask for events."""
        if self._event_writer is not None:
            self.hooks.settling.attach(self._event_writer.add_to, when=False)
        if self.settings.events.url:
            from smtp_edge.features.events.writer import EventWriter

            self._event_writer = EventWriter(
                self.settings.events,
                self.store.count_event_entries,
                self.overload.is_disk_low,
                self.configuration.reporting.reporter,
                self.problems,
            )
            self.hooks.settling.attach(self._event_writer.add_to)

    def configure_apis(self, settings: Settings) -> None:
        """Configure the client for the APIs of providers, or attach it if the settings have the first such exit."""
        if self._apis is not None:
            self._apis.configure(settings)
        elif uses_apis(settings):
            from smtp_edge.features.provider_apis.client import ApiClient  # it needs aiohttp, which is large

            self._apis = ApiClient(settings, self.outbound.tokens, self.outbound.files, self._apply_reported_limits)
            self.hooks.exits.attach(self._apis)

    def reconnect(self) -> None:
        """Send further mail on new connections, because a password, certificate or authority has changed."""
        self.outbound.reconnect(self.settings, hostname=self.hostname)
        if self._apis is not None:
            self._apis.transport.configure(self.settings)

    def build_sinks(self, settings: Settings) -> SinkChain:
        """Build the chain of a configuration's sinks, with the mesh's own router as the last one. Raises SinkError."""
        bindings = load_bindings(settings.sink)
        check_exits(bindings, settings.smart_host)
        check_alone(bindings, self.worker.count)
        return SinkChain([*bindings, Binding("mesh", self._mesh_router)], rank=self._mesh_router.rank)

    def build_services(self, name: str) -> Services:
        """Build the services that the node offers to the sink with this name."""
        return Services(
            name,
            self.identity.node_id,
            lambda: self.settings.dns.servers,
            lambda: self.hostname,
            self.settings.node.data_dir / "sinks",
            lambda: self.acceptor,
            lambda: self.queue_commands,
            lambda: self.senders,
        )

    def watch_identity(self, settings: Settings) -> Watched[Identity]:
        """Read the node's certificate, key and authorities, and use them whenever they change. Raises IdentityError."""

        def load() -> Identity:
            fresh = Identity.load(*cluster_files(settings))
            self.identity.check_renewal(fresh)
            return fresh

        watched = Watched(load, *cluster_files(settings))
        watched.on_change = self.renew_identity
        return watched

    def renew_identity(self) -> None:
        """Switch to the certificate and the authorities that were read last, if they differ from those in use."""
        if self.identity.renew(self.identity_files.value):
            self.gossip.renewed()

    def list_watched(self) -> Iterator[Watched[Any]]:
        """Yield all values that come from files which may change while the node runs."""
        yield self.identity_files
        yield from self.outbound.files.watched_files
        yield from self.sinks.watched_files
        if isinstance(self.store, FileOwner):
            yield from self.store.watched_files
        for listener in self.inbound.listeners:
            yield from listener.watched_files

    # -- what others hear of this node ---------------------------------------------------------------------------------

    def advertise(self) -> None:
        """Publish this node's own record by gossip: its name, addresses and whether it takes mail."""
        settings = self.settings
        self.gossip.publish_info(
            NodeInfo(
                name=settings.node.name,
                gossip_address=settings.gossip.advertise or self.addresses["gossip"],
                mesh_address=settings.mesh.advertise or self.addresses["mesh"],
                zone=settings.node.zone,
                software=f"smtpmesh/{__version__}",
                draining=self.overrides.draining,
                overloaded=self.overload.pressure.overloaded,
                no_transit=not settings.mesh.transit or self.gossip.joining,
                direct_mx=any("mx" in route.via for route in settings.route),
                mx_sources=settings.mx.source,
                routes_digest=self.table.digest(),
                sinks_digest=digest_of(settings.sink),
                tags=settings.node.tags,
                receives_at=list_receiving(settings, self.hostname),
                admin_address=find_advertised(settings.admin.listen, settings.admin.advertise),
            )
        )

    def advertise_load(self) -> None:
        """Publish the node's record and how much mail it can accept. Does nothing before gossip has started."""
        if "gossip" in self.addresses:
            self.advertise()
            self.gossip.publish_load(self.engine.load(time.monotonic()))

    def publish_order(self, text: str) -> None:
        """Publish a line about an operator's command, such as a drain, as an event for `smtpmesh monitor`."""
        self.events.publish(GossipEvent(EventKind.ORDER, self.identity.node_id, text))


def uses_apis(settings: Settings) -> bool:
    """Return True if this node reaches a smart host by a provider's HTTP API."""
    return any(host.is_api and not host.elsewhere for host in settings.smart_host)


def cluster_files(settings: Settings) -> tuple[Path, Path, Path]:
    """Return the paths of the authority's certificate, the node's certificate and its key."""
    return settings.cluster.ca, settings.cluster.certificate, settings.cluster.key
