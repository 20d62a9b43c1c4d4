"""Opens, reconfigures and closes all the listeners on which a node accepts mail from clients.

A change has three steps, so that it takes effect completely or not at all:

    prepare    read files, bind new addresses; if something fails, nothing has changed
    switch     all listeners use their new settings, at once
    finish     new listeners begin to accept, removed ones stop; sessions continue until they end

A listener is kept if its address stays the same (with port 0, its name). If a removed listener blocks the address of a
new one (0.0.0.0 and 127.0.0.1 with the same port), it releases it during `prepare`, and takes it back if the change is
discarded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import structlog

from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.core.receive.listeners.listen_address import ListenerError, parse_listen_address
from smtp_edge.core.receive.listeners.listener import Listener, PreparedListener, SharedListenerOptions
from smtp_edge.core.receive.session.options import Acceptor

log = structlog.get_logger()


@dataclass(slots=True)
class ListenerPlan:
    """The listeners that a configuration reload will keep, open and close."""

    kept: list[tuple[Listener, PreparedListener]] = field(default_factory=list)
    fresh: list[tuple[Listener, PreparedListener]] = field(default_factory=list)
    leaving: list[Listener] = field(default_factory=list)
    released: list[Listener] = field(default_factory=list)
    """The listeners to be removed that have already given up their address, because a new listener needs it."""


class ListenerSet:
    """The client listeners of a node.

    A change of the settings goes through `prepare`, `switch` and `finish`. Only one change may be in progress at a
    time.
    """

    def __init__(self, acceptor: Acceptor) -> None:
        self._acceptor = acceptor
        self._open: list[Listener] = []
        self._closing: list[Listener] = []
        """Removed listeners that still have sessions."""
        self._drained = False

    # -- changing ------------------------------------------------------------------------------------------------------

    async def start(self, sections: Sequence[ListenerSettings], shared: SharedListenerOptions) -> None:
        """Open the configured listeners when the node starts.

        Raises ListenerError with the name of the one that failed, and then none is open.
        """
        plan = await self.prepare(sections, shared)
        self.switch(plan)
        await self.finish(plan)

    async def prepare(self, sections: Sequence[ListenerSettings], shared: SharedListenerOptions) -> ListenerPlan:
        """Read the files and bind the addresses for new listener settings, without using them yet.

        Raises ListenerError with the name of the listener that failed, and then nothing has changed.
        """
        plan = ListenerPlan()
        partners = _match(self._open, sections)
        plan.leaving = [listener for listener in self._open if listener not in partners.values()]
        try:
            for number, section in enumerate(sections):
                await self._prepare(plan, section, partners.get(number), shared)
            await self._bind_all(plan)
        except ListenerError:
            await self.discard(plan)
            raise
        return plan

    async def _prepare(
        self, plan: ListenerPlan, section: ListenerSettings, partner: Listener | None, shared: SharedListenerOptions
    ) -> None:
        listener = partner or Listener(section, self._acceptor, shared)
        with _naming(section):
            prepared = await asyncio.to_thread(listener.prepare, section, shared)
        (plan.kept if partner is not None else plan.fresh).append((listener, prepared))

    async def _bind_all(self, plan: ListenerPlan) -> None:
        for listener, prepared in plan.fresh:
            with _naming(prepared.settings):
                listener.configure(prepared)
                await self._bind(plan, listener)

    async def _bind(self, plan: ListenerPlan, listener: Listener) -> None:
        try:
            listener.bind()
            return
        except ListenerError:
            rivals = [other for other in plan.leaving if other not in plan.released and _same_port(other, listener)]
            if not rivals:
                raise
        for rival in rivals:
            await rival.release()
            plan.released.append(rival)
        listener.bind()

    def switch(self, plan: ListenerPlan) -> None:
        """Make all listeners use their prepared settings. This cannot fail."""
        for listener, prepared in plan.kept:
            listener.configure(prepared)
        self._open = [listener for listener, _ in (*plan.kept, *plan.fresh)]
        self._closing += plan.leaving
        if self._drained:
            for listener, _ in plan.fresh:
                listener.drain(True)

    async def finish(self, plan: ListenerPlan) -> None:
        """Start the new listeners of a change and close the removed ones."""
        for listener, _ in plan.fresh:
            await listener.serve()
        for listener in plan.leaving:
            await listener.close()
        await self.tidy()

    async def discard(self, plan: ListenerPlan) -> None:
        """Cancel a prepared change: close the new listeners, and let the old ones bind their addresses again."""
        for listener, _ in plan.fresh:
            await listener.release()
        for listener in plan.released:
            try:
                listener.bind()
                await listener.serve()
            except ListenerError as error:  # another process has taken it meanwhile
                log.error("listener.lost", listener=listener.settings.name, reason=str(error))

    # -- state and end -------------------------------------------------------------------------------------------------

    @property
    def listeners(self) -> Sequence[Listener]:
        """The open listeners."""
        return self._open

    @property
    def bound(self) -> Mapping[str, str]:
        """The host:port of each listener, by name."""
        return {listener.settings.name: listener.bound for listener in self._open}

    @property
    def session_count(self) -> int:
        """Number of open sessions."""
        return sum(listener.session_count for listener in (*self._open, *self._closing))

    @property
    def stale_count(self) -> int:
        """The number of sessions that still use the settings from before the last reload."""
        return sum(item.stale_count for item in self._open) + sum(item.present_count for item in self._closing)

    def drain(self, drained: bool) -> None:
        """Refuse new connections with 421, and end sessions after their transactions. With False, serve again."""
        self._drained = drained
        for listener in (*self._open, *self._closing):
            listener.drain(drained)

    async def tidy(self) -> None:
        """Drop removed listeners whose last session has ended."""
        over = [listener for listener in self._closing if not listener.present_count]
        self._closing = [listener for listener in self._closing if listener not in over]
        for listener in over:
            await listener.stop(0)

    async def stop(self, grace_s: float) -> None:
        """Stop accepting, give transactions `grace_s` to finish, then close all connections."""
        await asyncio.gather(*(listener.stop(grace_s) for listener in (*self._open, *self._closing)))
        self._open, self._closing = [], []


@contextmanager
def _naming(section: ListenerSettings) -> Iterator[None]:
    """Add the listener's name to errors."""
    try:
        yield
    except ListenerError as error:
        raise ListenerError(f"listener {section.name}: {error}") from error


def _match(listeners: Sequence[Listener], sections: Sequence[ListenerSettings]) -> dict[int, Listener]:
    """Find the open listeners that can be kept for new settings, because their address is unchanged.

    The result maps the index of each such section to its listener.
    """
    found: dict[int, Listener] = {}
    for same_name in (True, False):
        for number, section in enumerate(sections):
            for listener in listeners:
                before = listener.settings
                fits = section.listen == before.listen
                fits &= section.name == before.name if same_name else not section.listen.endswith(":0")
                if fits and number not in found and listener not in found.values():
                    found[number] = listener
    return found


def _same_port(one: Listener, other: Listener) -> bool:
    return parse_listen_address(one.settings.listen).port == parse_listen_address(other.settings.listen).port
