"""Applies a new configuration to a running node, completely or not at all, without interrupting mail."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

from gossip.pki.revocation_files import load_revocations
from smtp_edge.base.monitoring.logs import configure_logs
from smtp_edge.base.replies.reader import ReplyReader
from smtp_edge.base.runtime.late_import import import_late
from smtp_edge.config.load import find_hostname
from smtp_edge.config.routes import build_exits, build_site_policy, build_table, find_other_machines
from smtp_edge.config.settings import Settings
from smtp_edge.node.errors import START_ERRORS, describe
from smtp_edge.node.parts import NodeParts, uses_apis
from smtp_edge.setup.reload import ReloadError
from smtp_edge.sinks.engine.chain import SinkChain


class Reconfiguration:
    """Applies a reloaded configuration to a running node. Implements `smtp_edge.setup.reload.Reconfigurable`."""

    def __init__(self, parts: NodeParts) -> None:
        self._parts = parts
        parts.outbound.files.on_change = self._use_new_credentials
        self._retiring: set[asyncio.Task[None]] = set()
        """The tasks that stop the sinks (plugins) of earlier configurations once their running calls have finished."""

    @property
    def settings(self) -> Settings:
        """The settings that are in use."""
        return self._parts.settings

    async def reconfigure(self, settings: Settings) -> int:
        """Apply new settings, and return the number of client sessions that still use the old ones.

        The files that the settings name are read again. The steps that can fail or take time come first: reading files
        and binding addresses. Then all components change in one step of the event loop. Running sessions and attempts
        keep the settings that they began with. Raises ReloadError, and then nothing has changed.
        """
        parts = self._parts
        async with AsyncExitStack() as undo:
            try:
                identity_files = await asyncio.to_thread(parts.watch_identity, settings)
                identity = identity_files.value
                revocations = await asyncio.to_thread(load_revocations, settings.cluster.revocations_folder, identity)
                hostname = await asyncio.to_thread(find_hostname, settings)
                sinks = await self._prepare_sinks(settings, undo)
                change = await parts.inbound.prepare(settings, build_table(settings), hostname=hostname, sinks=sinks)
                undo.push_async_callback(parts.inbound.discard, change)
                if uses_apis(settings):
                    await import_late("smtp_edge.features.provider_apis.client")
                policies = await parts.outbound.prepare(settings)
                parts.identity_files = identity_files
                parts.renew_identity()
            except START_ERRORS as error:
                raise ReloadError(describe(error)) from error
            parts.outbound.configure(settings, hostname=hostname, cache=policies)
            parts.configure_apis(settings)
            undo.pop_all()
        rerouted = self._switch(settings, hostname)
        parts.inbound.switch(change)
        self._exchange_sinks(sinks)
        parts.advertise()
        parts.gossip.revoke(revocations)
        stale = parts.inbound.stale_count
        await parts.inbound.finish(change)
        if rerouted:
            await parts.overrides.adapt([host.name for host in settings.smart_host])
            parts.reclassifier.begin()
        return stale

    async def wait_retired(self) -> None:
        """Wait until every sink of an earlier configuration has stopped."""
        await asyncio.gather(*self._retiring)

    async def _prepare_sinks(self, settings: Settings, undo: AsyncExitStack) -> SinkChain:
        """Return the running sinks if their settings are unchanged, and otherwise start new ones. Raises SinkError."""
        parts = self._parts
        if settings.sink == parts.settings.sink:
            for watched in parts.sinks.watched_files:
                await watched.current()
                if watched.fault:
                    raise ReloadError(watched.describe_fault())
            return parts.sinks
        sinks = await asyncio.to_thread(parts.build_sinks, settings)
        await sinks.start(parts.build_services)
        undo.push_async_callback(sinks.stop)
        return sinks

    def _exchange_sinks(self, sinks: SinkChain) -> None:
        """Replace the node's sinks (plugins), and route waiting mail again. The old ones finish their running calls."""
        parts = self._parts
        if sinks is parts.sinks:
            return
        before, parts.sinks = parts.sinks, sinks
        parts.configuration.replace_sinks(sinks)
        parts.dispatcher.ask_again(news=True)
        task = asyncio.create_task(before.retire())
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)

    def _switch(self, settings: Settings, hostname: str) -> bool:
        """Apply new settings to all parts except the listeners, without yielding. Return True if routing may differ."""
        parts = self._parts
        before, parts.settings, queue = parts.settings, settings, settings.queue
        rerouted = hostname != parts.hostname or routing_of(before) != routing_of(settings)
        parts.hostname, parts.table = hostname, build_table(settings)
        if settings.log != before.log:
            configure_logs(settings.log.format, settings.log.level, settings.node.name)
        parts.store.configure(queue)
        parts.senders.configure(settings.sender_limit)
        parts.configuration.reader = ReplyReader(settings.reply)
        parts.overload.configure(queue)
        parts.configuration.update(parts.table, hostname=hostname, queue=queue, reporting=parts.build_reporting())
        parts.configure_events()
        if rerouted:
            parts.targets.configure(settings)
        self._reroute(before)
        return rerouted

    def _use_new_credentials(self) -> None:
        """Log in anew after a password or certificate has changed, also at hosts that have refused the previous one."""
        parts = self._parts
        parts.reconnect()
        self._reroute(parts.settings)

    def _reroute(self, before: Settings) -> None:
        """Give the router the new settings, which also ends its pauses for hosts that refuse mail.

        This is done even if no setting has changed: the operator may have fixed a password file or the account itself.
        """
        parts = self._parts
        parts.engine.configure_sites(build_site_policy(parts.settings))
        parts.routing.act(
            parts.engine.reconfigure(
                parts.table.rules,
                build_exits(parts.settings),
                time.monotonic(),
                tags=parts.settings.node.tags,
                anew=find_other_machines(before, parts.settings),
            )
        )


def routing_of(settings: Settings) -> tuple[object, ...]:
    """Return the settings that decide where mail goes and how the node logs in there."""
    return settings.smart_host, settings.oauth, settings.route, settings.mx, settings.domain, settings.node.tags
