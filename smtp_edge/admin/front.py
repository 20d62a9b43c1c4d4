"""Runs the servers through which a real node is watched and controlled: the admin service and the metrics."""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

import grpc

from smtp_edge.admin.running_view import RunningNodeView
from smtp_edge.admin.server.server import AdminServer
from smtp_edge.node.errors import blame_async
from smtp_edge.node.running import Node

if TYPE_CHECKING:
    from smtp_edge.admin.metrics.server import MetricsServer


class Servers:
    """The admin service and the metrics server of a node. `smtp_edge.node.world.AdminFront` describes the methods."""

    def __init__(self, node: Node) -> None:
        self._node, view = node, RunningNodeView(node)
        self._admin = AdminServer(view, node.settings.admin.listen, node.identity)
        self._metrics: MetricsServer | None = None
        if node.settings.metrics.listen:
            from smtp_edge.admin.metrics.server import MetricsServer  # prometheus_client is large

            self._metrics = MetricsServer(view, node.settings.metrics.listen)
        self._updates: set[asyncio.Task[None]] = set()

    def add_calls(self, server: grpc.aio.Server) -> None:
        self._admin.add_peer_calls(server)

    async def start_probes(self) -> None:
        with contextlib.suppress(OSError):  # its own address may be missing too; `start` reports what remains
            await self._start_metrics()

    async def start(self) -> None:
        await blame_async("metrics.listen", self._start_metrics())
        self._node.addresses["admin"] = await blame_async("admin.listen", self._admin.start())

    async def _start_metrics(self) -> None:
        if self._metrics is not None and "metrics" not in self._node.addresses:
            self._node.addresses["metrics"] = await self._metrics.start()

    def note_change(self) -> None:
        task = asyncio.create_task(self._show())
        self._updates.add(task)
        task.add_done_callback(self._updates.discard)

    async def _show(self) -> None:
        overload = self._node.overload
        await self._admin.show_draining(self._node.overrides.draining)
        await self._admin.show_overload(overload.pressure.overloaded, bool(overload.readings.trouble))

    async def stop(self) -> None:
        await self._admin.stop()
        if self._metrics is not None:
            await self._metrics.stop()
