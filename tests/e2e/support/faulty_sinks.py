"""Sinks with deliberate bugs, which the relays of tests load by name."""

import asyncio
import os
import socket

from smtp_edge.sinks.api import Delivery, Message, Reply, Sink


class Careless(Sink):
    """Makes the mistake that the sender names."""

    async def data(self, message: Message) -> None:
        if message.envelope.sender.startswith("socket"):
            socket.socket()
        elif message.envelope.sender.startswith("coroutine"):
            _ = asyncio.sleep(0)
        else:
            asyncio.get_running_loop().call_soon(int, "callback")


class Fragile(Sink):
    """Is steered by files in its folder: `armed` lets poison end the process, and `open` lets other mail finish."""

    async def deliver(self, delivery: Delivery) -> list[Reply]:
        folder, poison = self.node.data_dir, b"poison" in await delivery.read()
        while not (folder / "open").exists():
            if poison and (folder / "armed").exists():
                os._exit(9)
            await asyncio.sleep(0.05)
        (folder / ("poison" if poison else "innocent")).touch()
        return [Reply(250, "stored", "2.0.0")]
