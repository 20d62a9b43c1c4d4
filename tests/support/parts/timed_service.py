"""A gossip service for tests that have no node to run its timer."""

import asyncio

from gossip.transport.service import GossipService


class TimedService(GossipService):
    """Runs its own timer from `start` to `stop`."""

    _timer: asyncio.Task[None] | None = None

    async def start(self) -> str:
        address = await super().start()
        self._timer = asyncio.create_task(self.run_timer())
        return address

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await super().stop()
