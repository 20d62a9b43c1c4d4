"""Starts and stops the components of a node in a safe order, and passes events between them.

The queue is opened first, so that no mail is accepted before it can be stored. The components stop in the reverse
order, so that no mail is accepted that will not be delivered.
"""

from __future__ import annotations

import asyncio
import os
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
import structlog

from gossip.pki.revocation_files import load_revocations
from gossip.status import EventKind, GossipEvent
from smtp_edge.auth.api import AuthError
from smtp_edge.base.monitoring.overload import Overload
from smtp_edge.base.runtime.background import BackgroundTasks, handle_loop_errors
from smtp_edge.base.runtime.clock_steps import watch_clock
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.settings import Settings
from smtp_edge.config.workers import Worker
from smtp_edge.control.crashing_mail import CrashingMail
from smtp_edge.control.refusal_watch import watch_refusals
from smtp_edge.control.restored_queue import begin_run
from smtp_edge.control.stuck_mail import watch_stuck_mail
from smtp_edge.core.receive.listeners.listen_address import ListenerError
from smtp_edge.features.copies.network import CopiesService
from smtp_edge.node.errors import NodeError, blame, blame_async
from smtp_edge.node.parts import NodeParts
from smtp_edge.node.reconfigure import Reconfiguration
from smtp_edge.node.second_copies import build_second_copies
from smtp_edge.node.takeovers import Takeovers
from smtp_edge.node.waiting import wait_for_start
from smtp_edge.node.world import World
from smtp_edge.setup.enrollment.renewal import CertificateRenewal
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.setup.reload import Reloader

if TYPE_CHECKING:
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


class Node(NodeParts):
    """A running relay, or one worker process of a relay. Call `start` once and `stop` once."""

    def __init__(self, settings: Settings, world: World, config_path: Path, worker: Worker) -> None:
        super().__init__(settings, world, worker)
        self.started_at = time.monotonic()
        self.closed_because = "starting"
        """Why the node is not ready, while it starts or stops. Empty at other times."""
        self._takeovers = self.store.on_ownership = Takeovers(self)
        self.copies = build_second_copies(self, self._takeovers)
        self._reconfiguration = Reconfiguration(self)
        self.reloader = Reloader(config_path, self._reconfiguration, self.publish_order, derive=worker.derive)
        self._admin = world.open_admin(self)
        self._renewal = CertificateRenewal(self.identity, lambda: self.settings.cluster, on_renewed=self.gossip.renewed)
        self._crashing = CrashingMail(settings.node.data_dir, self.context)
        self._pickup = self._build_pickup(config_path)
        self._background = BackgroundTasks()
        self._gossip_timer = BackgroundTasks()
        """Runs the timer of gossip.

        It is stopped after the other tasks, because second copies need gossip until then.
        """

    def _add_calls(self, server: grpc.aio.Server) -> None:
        """Add the services that other members call to the gRPC server of gossip."""
        CopiesService(self.copies.keeper, self.gossip).add_calls(server)
        self.senders.exchange.add_calls(server)
        self._admin.add_calls(server)

    def _build_pickup(self, config_path: Path) -> Pickup | None:
        """Build the part that takes mail from `sendmail`, or return None if this node has no drop folder."""
        if "SMTPMESH_DROP" not in os.environ and config_path.absolute().parent != Path("/etc/smtpmesh"):
            return None
        from smtp_edge.base.smtp.drop_folder import find_folder
        from smtp_edge.features.pickup.pickup import Pickup  # only a node that may have a drop folder needs this module

        folder = find_folder()
        return (
            Pickup(folder, self.context, self.acceptor, lambda: self.settings)
            if folder and not self.worker.retiring
            else None
        )

    async def start(self, stop: asyncio.Event) -> bool:
        """Open the queue, then start the listeners, gossip and the admin service. Raises NodeError.

        If the database or a listen address does not exist yet, wait for it. Return False if `stop` is set meanwhile;
        then nothing runs. A node that was draining when it stopped goes on draining: it greets clients with 421.
        """
        settings, addresses = self.settings, self.addresses
        handle_loop_errors(self.problems)
        waiting = wait_for_start(settings, self.store, stop, self._show_waiting)
        if not await blame_async("queue.store" if settings.queue.store else "node.data_dir", waiting):
            await self._admin.stop()
            log.info("node.stopped")
            return False
        self.closed_because = "starting"
        self._crashing.begin()
        beginning = begin_run(settings.node.data_dir, self.store, self.gossip.recall, run=self.queue_ids.run)
        await blame_async("node.data_dir", beginning)
        await blame_async("node.data_dir", self.overrides.restore(retiring=self.worker.retiring))
        await self.senders.start(settings.sender_limit)
        await self.overload.measure()
        await blame_async("sink", self.sinks.start(self.build_services))
        await self.outbound.start()
        addresses["mesh"] = await blame_async("mesh.listen", self.inbound.start_mesh())
        addresses["gossip"] = await blame_async("gossip.listen", self.gossip.start(run_timer=False))
        self._gossip_timer.start("gossip", self.gossip.run_timer)
        revocations = blame(
            "cluster.revocations", lambda: load_revocations(settings.cluster.revocations_folder, self.identity)
        )
        self.gossip.revoke(revocations)
        self.copies.start()
        self.advertise()
        self.gossip.publish_links(self.engine.links(time.monotonic()))
        self.routing.on_snapshot(self.gossip.snapshot())
        if self.gossip.joining:
            self.limits.expect_others()
        self._start_background()
        await self.reclassifier.begin_if_changed()
        await self.dispatcher.start()
        await self.senders.meet_others()
        try:
            await self.inbound.start(settings, self.table, hostname=self.hostname, sinks=self.sinks)
        except (ListenerError, AuthError) as error:  # the error names the section
            raise NodeError(str(error)) from error
        await self._admin.start()
        await self.reloader.start()
        if self._pickup is not None:
            self._background.start("pickup", self._pickup.run)
        self.closed_because = ""
        identity, addresses = self.identity, {**addresses, **self.inbound.bound}
        log.info("node.ready", node_id=identity.node_id, cluster=identity.cluster, **addresses)
        return True

    async def _show_waiting(self, reason: str) -> None:
        """Answer health probes while the start waits for an address or the database, showing the node as not ready."""
        self.closed_because = reason
        await self._admin.start_probes()

    def _start_background(self) -> None:
        start = self._background.start
        start("routing", self.routing.run)
        start("sites", self.sites.run)
        start("limits", self.limits.run)
        start("prune", self._prune_loop)
        start("search", self.store.finder.run)
        start("crashing mail", self._crashing.run)
        start("refusals", lambda: watch_refusals(self.context))
        start("stuck mail", lambda: watch_stuck_mail(self.context))
        start("drain", self.handover.run)
        start("pins", self.overrides.run)
        start("overload", self.overload.run)
        start("reclassify", self.reclassifier.run)
        start("certificate renewal", self._renewal.run)
        start("sender counts", self.senders.run_exchange)
        start("stopped senders", self.senders.run_reviews)
        start("files", FileWatcher(self.list_watched, self.problems).run)
        start("clock", lambda: watch_clock(self._on_clock_set_back))
        if not self.settings.queue.store:  # a queue in PostgreSQL has no memos
            start("memos", self.memos.run)

    async def stop(self) -> None:
        """Stop accepting mail, give running transactions time to finish, and leave all other mail in the queue."""
        log.info("node.stopping")
        self.closed_because = "stopping"
        await self.reloader.stop()
        if self._pickup is not None:
            await self._pickup.stop()
        await asyncio.gather(self.inbound.stop(STOP_GRACE_S / 2), self.inbound.stop_mesh(STOP_GRACE_S / 2))
        await self._finish_deliveries()
        await self._background.stop()
        await self.outbound.close()
        await self.limits.save()
        await self.senders.stop()
        await self.memos.write()
        await self.copies.stop()
        await self._takeovers.doubts.stop()
        await self._gossip_timer.stop()
        await self.gossip.stop()
        await self.copies.keeper.close()
        await self._admin.stop()
        await self.sinks.stop()
        await self._reconfiguration.wait_retired()  # the dispatcher has stopped: nobody waits for their answers
        await self.store.close()
        log.info("node.stopped")

    async def _finish_deliveries(self) -> None:
        """Give running delivery attempts time to finish before the node stops.

        Attempts that have sent the final dot get longer, because their messages would otherwise be sent twice.
        """
        dispatcher, client = self.dispatcher, self.outbound.client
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
                await self.store.prune(datetime.now(UTC))
            except StoreError as error:
                log.error("queue.prune_failed", reason=str(error))
            await self.inbound.tidy()

    async def _on_clock_set_back(self, by_s: float) -> None:
        """Retry deferred mail now, because it would otherwise wait longer by the time that the clock was set back."""
        log.warning("clock.set_back", by_s=round(by_s))
        await self.dispatcher.wake(list(self.store.backlog_counts()))

    # -- reactions -----------------------------------------------------------------------------------------------------

    def _on_gossip_event(self, event: GossipEvent) -> None:
        self.events.publish(event)
        self._takeovers.on_gossip_event(event)
        if event.kind is EventKind.IN_SYNC:
            self.advertise()  # from now on others may send their mail through this node

    async def _on_drain(self, draining: bool) -> None:
        """Begin or end a drain, in which the node refuses new mail and hands over its own. Inform peers and probes."""
        self.engine.draining = draining
        self.acceptor.set_draining(draining)
        self.inbound.drain(draining)
        self.advertise_load()
        if draining:
            self.handover.begin()
        else:
            self.handover.end()
        self.dispatcher.ask_again(news=True)
        self._admin.note_change()

    def _on_overload(self, overload: Overload) -> None:
        """Tell peers how much more mail they may send, and tell operators and probes about an overload."""
        self.engine.headroom_permille = overload.headroom_permille
        self.advertise_load()
        self.events.publish(GossipEvent(EventKind.PRESSURE, self.identity.node_id, str(overload)))
        self._admin.note_change()
