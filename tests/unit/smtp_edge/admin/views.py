"""A stand-in for a node in tests of the admin service: real engine, table, identity and store; a snapshot made by hand.

The server runs on an event loop of its own thread, as the blocking client needs it answered meanwhile.
"""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Coroutine, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import grpc
from msgspec import structs

from gossip.linkstate import (
    ClassLoad,
    LinkState,
    LinkStatus,
    Load,
    NodeId,
    NodeInfo,
    NodeRecord,
    SessionStatus,
    Snapshot,
    Version,
)
from gossip.pki.expiry import CertificateEnd
from gossip.pki.identity import Authority, Identity
from gossip.protocol.member_view import find_forgettable
from gossip.status import EventKind, GossipEvent, GossipStats, MemberState, MemberStatus
from gossip.transport.server_certificates import ServerCertificates
from router.decision import ExitHop, Hop, HopKind
from router.engine import RoutingEngine
from router.policy import RouteRule, RouteTable
from router.refusals import Evidence, ExitRecord, Refusal
from router.settings import RouterSettings
from smtp_edge.admin.server.server import AdminServer
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.base.monitoring.overload_monitor import OverloadMonitor
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.storage.spool import Spool
from smtp_edge.config.settings import NodeSettings, RouteSettings, Settings, SmartHostSettings
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.core.dispatch.class_queues import Attempt, WaitingDelivery
from smtp_edge.core.dispatch.context import Configuration, Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import Reporter, Reporting
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.retry_schedule import RetryPolicy
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.send.attempt import AttemptHandle, DeliveryJob, DeliveryTarget, OnResult
from smtp_edge.features.copies.status import CopiesStatus
from smtp_edge.node.events import EventFeed
from smtp_edge.setup.reload import ActiveConfiguration, ReloadReport
from smtp_edge.sinks.engine.chain import Binding, SinkChain
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from smtp_edge.sinks.engine.rules import MessageFacts

T = TypeVar("T")
NOW = 1000.0
PEER = NodeId("b" * 32)
OTHER = NodeId("c" * 32)
WAIT_S = 10.0
ROUTES = (
    RouteRule("partners", ("partner.example", "*.partner.example"), ("a",)),
    RouteRule("direct", ("direct.example",), ("mx",)),
    RouteRule("default", ("*.test",), ("a", "b")),
)

STATS = GossipStats(
    frames_sent={"hello": 12, "push": 5},
    frames_received={"hello": 11, "fetch": 1},
    bytes_sent=2048,
    bytes_received=1024,
    records={"known": 3, "stored": 30},
    originated={"node": 1, "links": 4},
    events={"session-up": 2},
    sessions=6,
    sessions_wanted=8,
    members=9,
    unreachable=10,
    database_records=13,
    tombstones=14,
    outbox_records=15,
    eager_sessions=7,
    local_lag_s=0.25,
    timeout_factor=1.5,
    damped=16,
    quarantined=17,
    epoch=1_800_000_000,
    root="0123456789abcdef",
)
"""Every number is another one."""


def make_identity(folder: Path, name: str = "relay-a", authority: Authority | None = None) -> Identity:
    """An identity with files `ca.crt`, `node.crt` and `node.key` in a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    authority = authority or Authority.create("test", at=datetime.now(UTC))
    certificate, key = authority.issue(name, at=datetime.now(UTC))
    (folder / "ca.crt").write_bytes(authority.certificate_pem)
    (folder / "node.crt").write_bytes(certificate)
    (folder / "node.key").touch(mode=0o600)
    (folder / "node.key").write_bytes(key)
    return Identity.load(folder / "ca.crt", folder / "node.crt", folder / "node.key")


class Nobody:
    """A client that never comes to an end."""

    def send(self, target: DeliveryTarget, job: DeliveryJob, on_result: OnResult) -> AttemptHandle:
        return asyncio.get_running_loop().create_future()


class Deaf:
    def began(self, alike: Sequence[WaitingDelivery], hop: Hop) -> None: ...
    def arrived(self, class_id: str) -> None: ...
    def note_backlog(self, class_id: str) -> None: ...
    def ended(self, attempts: Sequence[Attempt]) -> None: ...
    def free_slots(self, hop: Hop) -> int:
        return 1

    def has_alternative(self, waiting: WaitingDelivery, hop: Hop, *, any_relay: bool = False) -> bool:
        return False

    def has_untried_exit(self, waiting: WaitingDelivery, *, returned: bool) -> bool:
        return False

    def has_larger_exit(self, waiting: WaitingDelivery, hop: Hop) -> bool:
        return False

    def weigh(self, hop: Hop, class_id: str, refusal: Refusal) -> Evidence:
        return Evidence(proven=True, others_pass=True)

    def restore_refusal(self, hop: Hop, class_id: str, refusal: Refusal) -> None: ...

    def list_refusals(self) -> list[tuple[Hop, str, ExitRecord]]:
        return []


class FakeView:
    """A node of three: this one and a peer have sessions, the third is only known."""

    def __init__(self, folder: Path, identity: Identity) -> None:
        self.identity = identity
        self.clock_at = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
        self.drains: list[bool] = []
        """Orders about the node that were carried out."""
        self.problems = Problems()
        self.ends: tuple[CertificateEnd, ...] = ()
        self.forgotten: list[str] = []
        self.expanders: tuple[str, ...] = ("lists",)
        """Sinks that are asked about mail to lists.test."""
        self.admin_addresses: dict[str, str] = {}
        """Of other nodes."""
        self.peer_address = f"unix:{folder}/nobody.sock"
        """Where forwarded calls go. Nobody listens there."""
        self.server: AdminServer | None = None
        self.settings = Settings(
            node=NodeSettings(name="relay-a", data_dir=folder),
            smart_host=tuple(SmartHostSettings(name=name, host=f"{name}.example") for name in "ab"),
            route=tuple(RouteSettings(name=rule.name, domains=rule.domains, via=rule.via) for rule in ROUTES),
        )
        self.table = RouteTable(ROUTES)
        self.counters = Counters(accepted=7, relayed=1)
        self.addresses = {"smtp": "127.0.0.1:2525", "mesh": "127.0.0.1:7925"}
        self.events = EventFeed(self._name_of, lambda: datetime(2026, 3, 1, 12, 0, tzinfo=UTC))
        self.engine = RoutingEngine(
            node_id=identity.node_id,
            node_name="relay-a",
            table=self.table,
            exits=[ExitHop(Hop(HopKind.SMART_HOST, name), name) for name in "ab"],
            settings=RouterSettings(),
            rng=random.Random(1),
            now=NOW,
        )
        self.engine.apply(self.snapshot(), NOW)
        self.store = SQLiteStore(
            folder / "queue", self.settings.queue, incarnation="test", clock=lambda: datetime.now(UTC)
        )
        self.overload = OverloadMonitor(
            self.settings.queue,
            folder,
            entries=lambda: self.store.entries_count,
            trouble=lambda: self.trouble,
            on_change=lambda pressure: None,
            now=self.now,
        )
        self.reloads: list[tuple[str, bool]] = []
        self.report = ReloadReport()
        active = ActiveConfiguration(datetime(2026, 3, 1, 11, 58, tzinfo=UTC))
        self.reloader = SimpleNamespace(active=active, reload=self._reload)
        self.started_at = NOW - 120
        self.gossip = self
        self.inbound = SimpleNamespace(bound={}, listeners=(), session_count=0)
        self.outbound = SimpleNamespace(files=SimpleNamespace(list_ends=tuple))
        self.copies = SimpleNamespace(status=lambda: CopiesStatus(wanted=True, keeper="relay-b", owners=("relay-c",)))
        self.closed_because = ""
        self.trouble = ""
        """Of the queue's disk."""
        reporting = Reporting(
            RetryPolicy.from_settings(self.settings.queue),
            Reporter(
                hostname="relay-a.example",
                node_id=identity.node_id,
                new_queue_id=QueueIds("views").new,
                class_of=lambda recipient: "default",
                lifetime=timedelta(days=5),
            ),
        )
        sinks = SinkChain([Binding("mesh", MeshRouter(self.engine, self.now))])
        self.context = context = Context(
            node_id=identity.node_id,
            configuration=Configuration(
                self.table, sinks, hostname="relay-a.example", queue=self.settings.queue, reporting=reporting
            ),
            store=self.store,
            spool=Spool(folder / "queue"),
            client=Nobody(),
            observer=Deaf(),
            target_of=lambda hop: DeliveryTarget(Hop.parse(hop), "127.0.0.1", 1),
            new_queue_id=reporting.reporter.new_queue_id,
            counters=self.counters,
            now=self.now,
            rng=random.Random(1),
        )
        self.dispatcher = Dispatcher(context)
        """Not started: nothing is claimed from disk, and what is submitted by hand waits."""
        self.dispatcher.expanders_of = self._find_expanders
        self.queue_commands = QueueCommands(context, self.dispatcher)
        self.overrides = Overrides(
            folder / "orders.json",
            self.engine,
            hosts=["a", "b"],
            act=lambda changes: None,
            on_drain=self._apply_drain,
            publish=lambda text: self.events.publish(GossipEvent(EventKind.ORDER, self.identity.node_id, text)),
            now=self.now,
            clock=lambda: self.clock_at,
        )

    async def _apply_drain(self, draining: bool) -> None:
        self.drains.append(draining)
        self.engine.draining = draining
        if self.server is not None:
            self.server.note_change()

    def _find_expanders(self, facts: MessageFacts) -> tuple[str, ...]:
        return self.expanders if any(item.domain == "lists.test" for item in facts.recipients) else ()

    async def _reload(self, by: str, *, dry_run: bool) -> ReloadReport:
        self.reloads.append((by, dry_run))
        return self.report

    def snapshot(self) -> Snapshot:
        exits = tuple(
            LinkState(f"host:{name}", LinkStatus.UP, 1000, 990, 20_000, 5_000, 40, classes=("default",))
            for name in "ab"
        )
        own = NodeRecord(self.identity.node_id, self._info("relay-a", 1), exits, version=Version(1, 3))
        load = Load(10_000, classes=(ClassLoad("default", 4, 9),))
        peer = NodeRecord(PEER, self._info("relay-b", 2), exits, load, Version(1, 9), 0.5)
        other = NodeRecord(OTHER, self._info("relay-c", 3, draining=True, digest="other"), age_s=40)
        return Snapshot("0123456789abcdef", tuple(sorted((own, peer, other), key=lambda node: node.node_id)))

    def _info(self, name: str, number: int, *, draining: bool = False, digest: str = "") -> NodeInfo:
        return NodeInfo(
            name,
            f"192.0.2.{number}:7946",
            f"192.0.2.{number}:7925",
            software="smtpmesh/9.1",
            draining=draining,
            routes_digest=digest or self.table.digest(),
            tags=("eu",) if number == 2 else (),
            admin_address=self.admin_addresses.get(name, ""),
        )

    def _name_of(self, node_id: NodeId) -> str:
        return next((node.info.name for node in self.snapshot().nodes if node.node_id == node_id), "")

    def sessions(self) -> tuple[SessionStatus, ...]:
        return (
            SessionStatus(PEER, self.peer_address, True, 60, 0.2),
            SessionStatus(OTHER, self.peer_address, False, 40, 40, "connection refused"),
        )

    def members(self) -> tuple[MemberStatus, ...]:
        own = self.identity.node_id
        return (
            MemberStatus(own, "relay-a", MemberState.SELF, 120),
            MemberStatus(PEER, "relay-b", MemberState.UP, 60, (own,), "", "0123456789abcdef", True, 3, 0.4),
            MemberStatus(OTHER, "relay-c", MemberState.UNREACHABLE, 40, (own, PEER), "connection refused"),
        )

    def certificate_ends(self) -> tuple[CertificateEnd, ...]:
        return self.ends

    def forget(self, name: str) -> MemberStatus:
        member = find_forgettable(self.members(), name)
        self.forgotten.append(member.name)
        return member

    def stats(self) -> GossipStats:
        return STATS

    def now(self) -> float:
        return NOW


class Served:
    """An admin server on its own loop; `address` is what clients dial."""

    def __init__(self, view: FakeView, listen: str) -> None:
        self.view = view
        self._gossip: grpc.aio.Server | None = None
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        try:
            self.run(view.store.open())
            self._server = self.run(self._build(listen))
            self.run(self._server.start())
            self.address = view.addresses.pop("admin")
        except BaseException:
            self._end()
            raise

    async def _build(self, listen: str) -> AdminServer:
        settings = self.view.settings
        self.view.settings = structs.replace(settings, admin=structs.replace(settings.admin, listen=listen))
        self.view.server = AdminServer(self.view)
        return self.view.server

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run on the server's loop."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_S)

    def serve_peers(self) -> str:
        """Offer the calls for members as the server of gossip does, and return the address."""

        async def start() -> str:
            self._gossip = grpc.aio.server()
            self._server.add_calls(self._gossip)
            port = self._gossip.add_secure_port("127.0.0.1:0", ServerCertificates(self.view.identity).credentials())
            await self._gossip.start()
            return f"127.0.0.1:{port}"

        return self.run(start())

    def close(self) -> None:
        if self._gossip is not None:
            self.run(self._gossip.stop(0))
        self.run(self._server.stop())
        self._end()

    def _end(self) -> None:
        self.run(self.view.store.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(WAIT_S)
        self._loop.close()
