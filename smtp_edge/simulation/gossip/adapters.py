"""Lets asyncio code in a simulation use gossip, by providing a replacement for the real `GossipService`.

    world = GossipWorld.converged(3)
    clock = WorldClock(world)                  # inside a task on `loop.VirtualTimeLoop`
    gossip = SimulatedGossip(clock, world.nodes[0], on_change=..., on_session=...)

The world's events happen when the loop's time has come for them; callbacks run on the loop, as the real service's do.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from gossip.linkstate import LinkState, NodeId, NodeInfo, Snapshot, WaitingMail
from gossip.protocol.effects import Effects
from gossip.protocol.machine import Machine
from gossip.protocol.member_view import MemberView
from gossip.status import GossipEvent
from gossip.transport.local_member import Gossip
from smtp_edge.simulation.gossip.world import GossipWorld


class WorldClock:
    """Drives a gossip simulation (`GossipWorld`) from the running asyncio loop, so that both share one clock."""

    def __init__(self, world: GossipWorld) -> None:
        self.world = world
        self.loop = asyncio.get_running_loop()
        self._ahead_s = world.now - self.loop.time()
        self._due = float("inf")
        self._handle: asyncio.TimerHandle | None = None
        self.arm()

    def now(self) -> float:
        """Return the current virtual time of the gossip simulation."""
        return self.loop.time() + self._ahead_s

    def catch_up(self) -> None:
        """Run all events of the gossip simulation that are due. Call this before changing the `GossipWorld`."""
        self.world.advance(self.now())

    def arm(self) -> None:
        """Set a timer for the next event of the gossip simulation. Call this after changing the `GossipWorld`."""
        due = self.world.next_event()
        if self._handle is not None:
            if due == self._due:
                return
            self._handle.cancel()
        self._due = due
        self._handle = self.loop.call_at(due - self._ahead_s, self._step) if due < float("inf") else None

    def close(self) -> None:
        """Cancel the timer, so that no more events of the gossip simulation run."""
        if self._handle is not None:
            self._handle.cancel()

    def _step(self) -> None:
        self._handle = None
        self.world.advance(max(self.now(), self._due))
        self.arm()


@dataclass(frozen=True, slots=True)
class SessionStatus:
    """The state of a node's gossip session with one peer."""

    node_id: NodeId
    address: str
    up: bool


class SimulatedGossip(Gossip):
    """The gossip of one node, with the records, questions and callbacks of `GossipService`."""

    def __init__(
        self,
        clock: WorldClock,
        node_id: NodeId,
        *,
        on_change: Callable[[Snapshot], None],
        on_session: Callable[[NodeId, bool, str], None],
        on_event: Callable[[GossipEvent], None] = lambda _: None,
        distort: Callable[[LinkState], LinkState] = lambda link: link,
        find_waiting: Callable[[], Iterable[WaitingMail]] = tuple,
    ) -> None:
        """Attach to a node of the world. `distort` changes each link before it is advertised."""
        self._clock = clock
        self._node = clock.world.by_id[node_id]
        super().__init__(clock.now, lambda: clock.world.wall(self._node), find_waiting)
        self._on_change = on_change
        self._on_session = on_session
        self._on_event = on_event
        self._distort = distort
        self._loop = asyncio.get_running_loop()
        self._began_at = clock.now()
        self._follow(self._node.machine)
        self._closed = False
        self._told_soon = False
        """True while a call of `on_change` is scheduled, so that several changes are reported at once."""
        self._node.on_effects = self._handle_effects
        self._node.on_restart = self._follow

    def publish_links(self, links: Sequence[LinkState]) -> None:
        self._node.links = tuple(map(self._distort, links))
        super().publish_links(self._node.links)

    async def start(self, *, run_timer: bool = True) -> str:
        """Return the node's address. The world runs the timers of all nodes, whatever `run_timer` says."""
        return self._find_address(self._node.node_id)

    def sessions(self) -> tuple[SessionStatus, ...]:
        """Return the session status of every known peer, including those without a session."""
        up = self.peers()
        nodes = sorted({*up, *self._view.known_peers()})
        return tuple(SessionStatus(node, self._find_address(node), node in up) for node in nodes)

    def _find_address(self, node: NodeId) -> str:
        return info.gossip_address if (info := self.find_info(node)) is not None else ""

    def find_info(self, node: NodeId) -> NodeInfo | None:
        """Return what a node advertises about itself, or None if it is unknown here."""
        return self._node.machine.database.info(node)

    def find_listeners(self) -> list[NodeId]:
        """Return the node ids of the peers that would receive a gossip frame if this node sent one now."""
        world = self._clock.world
        here = self._node.node_id
        return [
            peer
            for peer, stream in self._node.streams.items()
            if world.by_id[peer].streams.get(here) is stream and not world.network.blocked(here, peer)
        ]

    def close(self) -> None:
        """Stop sending and receiving, because the process has ended."""
        self._node.on_effects = None
        self._node.on_restart = None
        self._closed = True

    def _follow(self, machine: Machine) -> None:
        """Use the state machine that the node has after a start or a restart."""
        self._machine = machine
        self._view = MemberView(self._node.node_id, machine, self._began_at)

    def _apply(self, change: Callable[[float, int], Effects]) -> None:
        if not self._closed:
            self._clock.catch_up()
            self._clock.world.apply(self._node, change)
            self._clock.arm()

    def _note_session(self, node: NodeId, up: bool, reason: str) -> None:
        self._on_session(node, up, reason)

    def _handle_effects(self, effects: Effects) -> None:
        """Schedule the callbacks for the sessions, events and changes that the state machine has reported."""
        loop = self._loop
        for change in effects.peers:
            loop.call_soon(self._note_session, change.node_id, change.up, change.reason)
        for event in effects.events:
            self._view.record_change(event.node_id, self._clock.world.now)
            loop.call_soon(self._on_event, event)
        if effects.changed and not self._told_soon:
            self._told_soon = True
            loop.call_soon(self._tell)

    def _tell(self) -> None:
        self._told_soon = False
        self._on_change(self.snapshot())
