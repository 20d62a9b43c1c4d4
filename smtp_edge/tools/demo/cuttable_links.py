"""TCP forwarders on loopback that let the demo cut the network between its nodes.

A cut closes open connections and refuses new ones. The forwarders run in their own thread.
"""

import asyncio
import json
import re
import threading

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster

CHUNK_BYTES = 256 * 1024
"""Most bytes that a forwarder reads at once."""
THREAD_TIMEOUT_S = 10.0
"""How long a caller waits for the forwarding thread to carry out a request."""


class CuttableLinks:
    """A set of TCP forwarders that can all be cut and healed at once. Call `close` when done."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._servers: list[asyncio.Server] = []
        self._open: set[asyncio.StreamWriter] = set()
        self._cut = False
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def add(self, port: int, target: int) -> None:
        """Forward connections from the loopback port `port` to the port `target`. Raises OSError."""
        start = asyncio.start_server(lambda reader, writer: self._forward(reader, writer, target), "127.0.0.1", port)
        self._servers.append(asyncio.run_coroutine_threadsafe(start, self._loop).result(THREAD_TIMEOUT_S))

    def cut(self) -> None:
        """Abort all open connections, and drop new ones until `heal` is called."""
        asyncio.run_coroutine_threadsafe(self._break(), self._loop).result(THREAD_TIMEOUT_S)

    def heal(self) -> None:
        """Forward new connections again after a cut."""
        self._cut = False

    def close(self) -> None:
        """Close all connections and listening sockets, and stop the forwarding thread."""
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(THREAD_TIMEOUT_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(THREAD_TIMEOUT_S)
        self._loop.close()

    async def _end(self) -> None:
        await self._break()
        while forwarders := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(forwarders)
        for server in self._servers:
            server.close()

    async def _break(self) -> None:
        self._cut = True
        for writer in self._open:
            writer.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: int) -> None:
        """Connect an accepted client to the port `target`, and copy in both directions until the streams end."""
        if self._cut:
            writer.transport.abort()
            return
        try:
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", target)
        except OSError:
            writer.transport.abort()
            return
        self._open |= {writer, target_writer}
        try:
            if not self._cut:  # a cut may have come while the connection was being opened
                await asyncio.gather(_pump(reader, target_writer), _pump(target_reader, writer))
        finally:
            self._open -= {writer, target_writer}
            writer.transport.abort()
            target_writer.transport.abort()


def link_relays(cluster: Cluster, links: CuttableLinks) -> None:
    """Configure the nodes to reach each other only through `links`. Call this before the cluster starts."""
    relays = cluster.relays.values()
    fronts = {relay.ports[use]: find_port(set()) for relay in relays for use in ("gossip", "mesh")}
    for port, front in fronts.items():
        links.add(front, port)
    join = json.dumps([f"127.0.0.1:{fronts[relay.ports['gossip']]}" for relay in relays])
    for relay in relays:
        text = re.sub(r"(?m)^join = .*", f"join = {join}", relay.config.read_text(encoding="utf-8"))
        for port, front in fronts.items():
            listen = f'listen = "127.0.0.1:{port}"\n'
            text = text.replace(listen, f'{listen}advertise = "127.0.0.1:{front}"\n')
        relay.config.write_text(text, encoding="utf-8")


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy bytes from `reader` to `writer`, and pass on the end of the stream or a broken connection."""
    try:
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
        writer.write_eof()
    except OSError:
        writer.transport.abort()
