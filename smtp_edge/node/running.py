"""Starts and stops the components of a node in a safe order, and passes events between them.

The queue is opened first, so that no mail is accepted before it can be stored. The components stop in the reverse
order, so that no mail is accepted that will not be delivered.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
import structlog

from gossip.pki.revocation_files import load_revocations
from gossip.status import EventKind, GossipEvent
from smtp_edge.admin.server.server import AdminServer
from smtp_edge.auth.api import AuthError
from smtp_edge.base.monitoring.overload import Overload
from smtp_edge.base.runtime.background import BackgroundTasks, handle_loop_errors
from smtp_edge.base.runtime.clock_steps import watch_clock
from smtp_edge.config.settings import Settings
from smtp_edge.config.workers import Worker
from smtp_edge.control.crashing_mail import CrashingMail
from smtp_edge.control.restored_queue import begin_run
from smtp_edge.core.queue.store import StoreError
from smtp_edge.core.receive.listeners.listen_address import ListenerError
from smtp_edge.features.copies.network import CopiesService
from smtp_edge.node.errors import NodeError, blame, blame_async
from smtp_edge.node.parts import NodeParts, Reactions
from smtp_edge.node.reconfigure import Reconfiguration
from smtp_edge.node.second_copies import build_second_copies
from smtp_edge.node.takeovers import Takeovers
from smtp_edge.node.view import RunningNodeView
from smtp_edge.node.waiting import wait_for_start
from smtp_edge.setup.enrollment.renewal import CertificateRenewal
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.setup.reload import Reloader

if TYPE_CHECKING:
    from smtp_edge.admin.metrics.server import MetricsServer
    from smtp_edge.features.pickup.pickup import Pickup

log = structlog.get_logger()

STOP_GRACE_S = 10.0
"""Time that running transactions get to finish when the node stops."""
VERDICT_GRACE_S = 50.0
"""How long a stopping node waits for replies to messages that it has sent completely.

The service manager allows 75 s for the whole stop.
"""
VERDICT_CHECK_S = 0.1
SETTLE_S = 3.0
"""How long a stopping node waits for the results of its last delivery attempts to be stored."""
PRUNE_S = 60.0
"""Seconds between two removals of the expired history of finished messages from the queue."""


class Node:
    """A running relay, or one worker process of a relay. Call `start` once and `stop` once."""

    def __init__(self, settings: Settings, config_path: Path, worker: Worker) -> None:
        reactions = Reactions(
            self._on_overload,
            self._on_drain,
            self._on_gossip_event,
            add_calls=self._add_calls,
        )
        self._parts = parts = NodeParts(settings, worker, reactions)
        self._takeovers = parts.store.on_ownership = Takeovers(parts)
        self._copies = build_second_copies(parts, self._takeovers)
        self._reconfiguration = Reconfiguration(parts)
        self.reloader = Reloader(config_path, self._reconfiguration, parts.publish_order, derive=worker.derive)
        self.view = RunningNodeView(parts, self.reloader, self._copies)
        self._admin = AdminServer(self.view, settings.admin.listen, parts.identity)
        self._metrics = self._build_metrics(settings.metrics.listen) if settings.metrics.listen else None
        self._renewal = CertificateRenewal(
            parts.identity, lambda: parts.settings.cluster, on_renewed=parts.gossip.renewed
        )
        self._crashing = CrashingMail(settings.node.data_dir, parts.store, parts.problems)
        parts.dispatcher.find_hold_reason = self._crashing.find_reason
        parts.queue_commands.on_release = self._crashing.forget
        self._pickup = self._build_pickup(config_path)
        self._background = BackgroundTasks()
        self._gossip_timer = BackgroundTasks()
        """Runs the timer of gossip.

        It is stopped after the other tasks, because second copies need gossip until then.
        """
        self._health_updates: set[asyncio.Task[None]] = set()

    def _add_calls(self, server: grpc.aio.Server) -> None:
        """Add the services that other members call to the gRPC server of gossip."""
        CopiesService(self._copies.keeper, self._parts.gossip).add_calls(server)
        self._parts.senders.exchange.add_calls(server)
        self._admin.add_peer_calls(server)

    def _build_metrics(self, listen: str) -> MetricsServer:
        from smtp_edge.admin.metrics.server import MetricsServer  # imports prometheus_client, so only when configured

        return MetricsServer(self.view, listen)

    def _build_pickup(self, config_path: Path) -> Pickup | None:
        """Build the part that takes mail from `sendmail`, or return None if this node has no drop folder."""
        if "SMTPMESH_DROP" not in os.environ and config_path.absolute().parent != Path("/etc/smtpmesh"):
            return None
        from smtp_edge.base.smtp.drop_folder import find_folder
        from smtp_edge.features.pickup.pickup import Pickup  # only a node that may have a drop folder needs this module

        folder = find_folder()
        return Pickup(self._parts, folder) if folder and not self._parts.worker.retiring else None

    async def start(self, stop: asyncio.Event) -> bool:
        """Open the queue, then start the listeners, gossip and the admin service. Raises NodeError.

        If the database or a listen address does not exist yet, wait for it. Return False if `stop` is set meanwhile;
        then nothing runs. A node that was draining when it stopped goes on draining: it greets clients with 421.
        """
        parts = self._parts
        settings, addresses = parts.settings, parts.addresses
        handle_loop_errors(parts.problems)
        waiting = wait_for_start(settings, parts.store, stop, self._show_waiting)
        if not await blame_async("queue.store" if settings.queue.store else "node.data_dir", waiting):
            if self._metrics is not None:
                await self._metrics.stop()
            log.info("node.stopped")
            return False
        self._show_closed("starting")
        self._crashing.begin()
        beginning = begin_run(settings.node.data_dir, parts.store, parts.gossip.recall, run=parts.queue_ids.run)
        await blame_async("node.data_dir", beginning)
        await blame_async("node.data_dir", parts.overrides.restore(retiring=parts.worker.retiring))
        await parts.senders.start(settings.sender_limit)
        await parts.overload.measure()
        await blame_async("sink", parts.sinks.start(parts.build_services))
        await parts.outbound.start()
        addresses["mesh"] = await blame_async("mesh.listen", parts.inbound.start_mesh())
        addresses["gossip"] = await blame_async("gossip.listen", parts.gossip.start(run_timer=False))
        self._gossip_timer.start("gossip", parts.gossip.run_timer)
        revocations = blame(
            "cluster.revocations", lambda: load_revocations(settings.cluster.revocations_folder, parts.identity)
        )
        parts.gossip.revoke(revocations)
        self._copies.start()
        parts.advertise()
        parts.gossip.publish_links(parts.engine.links(self.view.now()))
        parts.routing.on_snapshot(parts.gossip.snapshot())
        if parts.gossip.joining:
            parts.limits.expect_others()
        self._start_background()
        await parts.reclassifier.begin_if_changed()
        await parts.dispatcher.start()
        await parts.senders.meet_others()
        try:
            await parts.inbound.start(settings, parts.table, hostname=parts.hostname, sinks=parts.sinks)
        except (ListenerError, AuthError) as error:  # the error names the section
            raise NodeError(str(error)) from error
        await blame_async("metrics.listen", self._start_metrics())
        addresses["admin"] = await blame_async("admin.listen", self._admin.start())
        await self.reloader.start()
        if self._pickup is not None:
            self._background.start("pickup", self._pickup.run)
        self._show_closed("")
        identity = parts.identity
        log.info("node.ready", node_id=identity.node_id, cluster=identity.cluster, **self.view.addresses)
        return True

    async def _show_waiting(self, reason: str) -> None:
        """Answer health probes while the start waits for an address or the database, showing the node as not ready."""
        self._show_closed(reason)
        with contextlib.suppress(OSError):  # its own address may be missing too; `start` reports what remains
            await self._start_metrics()

    async def _start_metrics(self) -> None:
        if self._metrics is not None and "metrics" not in self._parts.addresses:
            self._parts.addresses["metrics"] = await self._metrics.start()

    def _show_closed(self, reason: str) -> None:
        if self._metrics is not None:
            self._metrics.closed_because = reason

    def _start_background(self) -> None:
        parts, start = self._parts, self._background.start
        start("routing", parts.routing.run)
        start("sites", parts.sites.run)
        start("limits", parts.limits.run)
        start("prune", self._prune_loop)
        start("search", parts.store.finder.run)
        start("crashing mail", self._crashing.run)
        start("drain", parts.handover.run)
        start("pins", parts.overrides.run)
        start("overload", parts.overload.run)
        start("reclassify", parts.reclassifier.run)
        start("certificate renewal", self._renewal.run)
        start("sender counts", parts.senders.run_exchange)
        start("stopped senders", parts.senders.run_reviews)
        start("files", FileWatcher(parts.list_watched, parts.problems).run)
        start("clock", lambda: watch_clock(self._on_clock_set_back))
        if not parts.settings.queue.store:  # a queue in PostgreSQL has no memos
            start("memos", parts.memos.run)

    async def stop(self) -> None:
        """Stop accepting mail, give running transactions time to finish, and leave all other mail in the queue."""
        parts = self._parts
        log.info("node.stopping")
        self._show_closed("stopping")
        await self.reloader.stop()
        if self._pickup is not None:
            await self._pickup.stop()
        await asyncio.gather(parts.inbound.stop(STOP_GRACE_S / 2), parts.inbound.stop_mesh(STOP_GRACE_S / 2))
        await self._finish_deliveries()
        await self._background.stop()
        await parts.outbound.close()
        await parts.limits.save()
        await parts.senders.stop()
        await parts.memos.write()
        await self._copies.stop()
        await self._takeovers.doubts.stop()
        await self._gossip_timer.stop()
        await parts.gossip.stop()
        await self._copies.keeper.close()
        await self._admin.stop()
        if self._metrics is not None:
            await self._metrics.stop()
        await parts.sinks.stop()
        await self._reconfiguration.wait_retired()  # the dispatcher has stopped: nobody waits for their answers
        await parts.store.close()
        log.info("node.stopped")

    async def _finish_deliveries(self) -> None:
        """Give running delivery attempts time to finish before the node stops.

        Attempts that have sent the final dot get longer, because their messages would otherwise be sent twice.
        """
        dispatcher, client = self._parts.dispatcher, self._parts.outbound.client
        deadline = time.monotonic() + VERDICT_GRACE_S
        await dispatcher.finish(STOP_GRACE_S)
        while client.awaits_verdicts and time.monotonic() < deadline:
            await dispatcher.finish(VERDICT_CHECK_S)
        client.give_up_verdicts("the node stopped before the reply came")
        await dispatcher.stop(SETTLE_S)

    async def _prune_loop(self) -> None:
        while True:
            await asyncio.sleep(PRUNE_S)
            try:
                await self._parts.store.prune(datetime.now(UTC))
            except StoreError as error:
                log.error("queue.prune_failed", reason=str(error))
            await self._parts.inbound.tidy()

    async def _on_clock_set_back(self, by_s: float) -> None:
        """Retry deferred mail now, because it would otherwise wait longer by the time that the clock was set back."""
        log.warning("clock.set_back", by_s=round(by_s))
        await self._parts.dispatcher.wake(list(self._parts.store.backlog_counts()))

    # -- reactions -----------------------------------------------------------------------------------------------------

    def _on_gossip_event(self, event: GossipEvent) -> None:
        self._parts.events.publish(event)
        self._takeovers.on_gossip_event(event)
        if event.kind is EventKind.IN_SYNC:
            self._parts.advertise()  # from now on others may send their mail through this node

    async def _on_drain(self, draining: bool) -> None:
        """Begin or end a drain, in which the node refuses new mail and hands over its own. Inform peers and probes."""
        parts = self._parts
        parts.engine.draining = draining
        parts.acceptor.set_draining(draining)
        parts.inbound.drain(draining)
        parts.advertise_load()
        if draining:
            parts.handover.begin()
        else:
            parts.handover.end()
        parts.dispatcher.ask_again(news=True)
        await self._admin.show_draining(draining)

    def _on_overload(self, overload: Overload) -> None:
        """Tell peers how much more mail they may send, and tell operators and probes about an overload."""
        parts = self._parts
        parts.engine.headroom_permille = overload.headroom_permille
        parts.advertise_load()
        parts.events.publish(GossipEvent(EventKind.PRESSURE, parts.identity.node_id, str(overload)))
        update = self._admin.show_overload(overload.overloaded, bool(parts.overload.readings.trouble))
        task = asyncio.create_task(update)
        self._health_updates.add(task)
        task.add_done_callback(self._health_updates.discard)
