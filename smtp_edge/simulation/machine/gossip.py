"""Connects one process of a simulated relay to the simulated network, as `GossipService` connects a real one."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import grpc

from gossip.durable_file import replace_file
from gossip.linkstate import NodeId
from gossip.transport.recall import Recalled, collect
from smtp_edge.simulation.gossip.adapters import SimulatedGossip, WorldClock
from smtp_edge.simulation.machine.calls import Caller, Channel, Listener, Machine


class MachineGossip(SimulatedGossip):
    """The gossip of a process on the machine `here`, with its memos and its calls to other relays."""

    def __init__(
        self,
        here: Machine,
        machines: Mapping[NodeId, Machine],
        clock: WorldClock,
        *_identity_and_settings: object,
        state_path: Path,
        add_calls: Callable[[Any], None],
        **callbacks: Any,
    ) -> None:
        super().__init__(clock, here.node_id, distort=here.distort, **callbacks)
        self._here = here
        self._machines = machines
        self._state_path = state_path
        self._add_calls = add_calls
        self._others = {other.address: other for other in machines.values() if other is not here}
        self._memo = b""

    async def start(self, *, run_timer: bool = True) -> str:
        if not self._closed:
            self._clock.catch_up()
            if not self._node.alive:
                self._restart()
            self._clock.arm()
            # The gossip simulation has the state. The file shows that the disk has it too.
            replace_file(self._state_path, b"", mode=0o600)
            self._here.listener = Listener()
            self._add_calls(self._here.listener)
        return self._here.address

    def _restart(self) -> None:
        """Start the gossip of a node that was down. With a new disk, it has all other machines as its seeds."""
        keeps_state = self._state_path.exists()
        self._clock.world.restart(self._here.node_id, keeps_state=keeps_state, advertises=False)
        if not keeps_state:
            self._node.unmet_seeds = {address for address, other in self._others.items() if other.worker.number == 1}
        self._unmet_seeds = self._node.unmet_seeds

    async def run_timer(self) -> None:
        await asyncio.Event().wait()  # the gossip simulation has the timers of all nodes

    async def stop(self) -> None:
        self._apply(lambda now, wall: self._machine.leave(tuple(self._find_waiting()), now, wall))
        self.end()

    def end(self) -> None:
        """Stop gossiping and answering calls. Unless the machine is silent, the peers' connections are reset."""
        world = self._clock.world
        if self._here.silent or (self._node.alive and not self._closed):
            self._clock.catch_up()
            if self._here.silent:
                world.vanish(self._here.node_id)
            else:
                world.kill(self._here.node_id)
            self._clock.arm()
        if not self._closed:
            self._here.listener = None
            self.close()

    def leave_memo(self, body: bytes) -> None:
        if not self._closed:
            self._memo = body
            for node in self.find_listeners():
                self._machines[node].disk.memos[self._here.node_id] = body

    async def recall(self) -> list[Recalled]:
        async def ask(other: Machine) -> list[Recalled]:
            try:
                await self.find_member(other.address)
            except OSError:
                return []
            return [Recalled(other.name, other.disk.memos.get(self._here.node_id, b""))]

        return sorted(await collect(map(ask, self._others.values())), key=lambda answer: answer.keeper)

    def find_memos(self, node: NodeId) -> list[bytes]:
        memos = self._here.disk.memos
        return [memos[node]] if node in memos else []

    def list_addresses(self) -> list[str]:
        return list(self._others)

    async def find_member(self, address: str) -> NodeId:
        async with Channel(self._clock.world.network, self._here, self._others[address]) as channel:
            if await channel.connect() is None:
                raise ConnectionRefusedError("connection refused")
        return self._others[address].node_id

    def open_channel(self, node: NodeId, address: str) -> grpc.aio.Channel:
        return cast(grpc.aio.Channel, Channel(self._clock.world.network, self._here, self._machines[node]))

    async def identify(self, context: grpc.aio.ServicerContext[Any, Any]) -> NodeId:
        return cast(Caller, context).node_id

    def _note_session(self, node: NodeId, up: bool, reason: str) -> None:
        super()._note_session(node, up, reason)
        if up and self._memo:
            self.leave_memo(self._memo)
