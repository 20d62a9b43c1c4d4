"""Small servers of each kind that a relay depends on. All of them agree to everything, and can be frozen together."""

import asyncio
import contextlib
import json
import re
import struct
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode

Reader, Writer = asyncio.StreamReader, asyncio.StreamWriter
Handler = Callable[[Reader, Writer], Awaitable[None]]
_MARK = re.compile(rb"mark-\d+")


class StandIns:
    """Servers on loopback that answer only while `thawed` is set. Only `smtp` and `api` are never frozen."""

    def __init__(self) -> None:
        self.thawed = asyncio.Event()
        self.thawed.set()
        self.arrived: dict[str, float] = {}
        """The monotonic time at which each message has reached an exit, by the mark in its subject."""
        self._closers: list[Callable[[], object]] = []

    async def serve(self, handler: Handler, path: Path | None = None) -> int:
        """Listen on a new port and return it, or listen on a Unix socket."""

        async def run(reader: Reader, writer: Writer) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._closers.append(task.cancel)
            with contextlib.suppress(OSError, EOFError, asyncio.CancelledError), contextlib.closing(writer):
                await handler(reader, writer)

        server = await (asyncio.start_unix_server(run, path) if path else asyncio.start_server(run, "127.0.0.1", 0))
        self._closers.append(server.close)
        return 0 if path else server.sockets[0].getsockname()[1]

    async def serve_dns(self, zone: str) -> int:
        """Start a resolver that knows no name, and return its port. While frozen, it ignores the names in `zone`."""
        thawed = self.thawed

        class Protocol(asyncio.DatagramProtocol):
            def datagram_received(self, data: bytes, address: Any) -> None:
                response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
                response.set_rcode(dns.rcode.NXDOMAIN)
                if thawed.is_set() or not response.question[0].name.to_text().endswith(zone):
                    transport.sendto(response.to_wire(), address)

        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Protocol, ("127.0.0.1", 0))
        self._closers.append(transport.close)
        return transport.get_extra_info("sockname")[1]

    def close(self) -> None:
        """Stop all servers and their connections."""
        for close in self._closers:
            close()

    def cable(self, port: int, *, is_exit: bool = False) -> Handler:
        """Return a handler that passes the data on to a real server. With `is_exit`, mail arrives by passing it."""

        async def pump(source: Reader, drain: Writer) -> None:
            with contextlib.suppress(OSError), contextlib.closing(drain):
                while data := await source.read(65536):
                    await self.thawed.wait()
                    drain.write(data)
                    if is_exit:
                        self._record(data)

        async def connect(reader: Reader, writer: Writer) -> None:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(pump(reader, far_writer), pump(far_reader, writer))

        return connect

    def answer_after(self, end: bytes, answer: bytes) -> Handler:
        """Return a handler that answers one request, which ends with `end`."""

        async def handle(reader: Reader, writer: Writer) -> None:
            await reader.readuntil(end)
            await self.thawed.wait()
            writer.write(answer)

        return handle

    def http(self, answer: object, *, freezes: bool = True, is_exit: bool = False) -> Handler:
        """Return a handler that answers one HTTP request with 200 and this JSON."""

        async def handle(reader: Reader, writer: Writer) -> None:
            length = re.search(rb"content-length: (\d+)", (head := await reader.readuntil(b"\r\n\r\n")).lower())
            chunked = b"chunked" in head
            body = await (
                reader.readuntil(b"\r\n0\r\n\r\n") if chunked else reader.readexactly(int(length[1]) if length else 0)
            )
            if freezes:
                await self.thawed.wait()
            if is_exit:
                self._record(body)
            text = b"" if head.startswith(b"HEAD") else json.dumps(answer).encode()
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(text), text))

        return handle

    async def smtp(self, reader: Reader, writer: Writer) -> None:
        """Act as a smart host."""
        writer.write(b"220 host\r\n")
        while (verb := (await reader.readuntil(b"\n"))[:4].upper()) != b"QUIT":
            if verb == b"DATA":
                writer.write(b"354 go on\r\n")
                self._record(await reader.readuntil(b"\r\n.\r\n"))
            writer.write(b"250 ok\r\n")
        writer.write(b"221 bye\r\n")

    async def milter(self, reader: Reader, writer: Writer) -> None:
        """Act as a milter that accepts each client at its first command."""
        while True:
            command = (await reader.readexactly(int.from_bytes(await reader.readexactly(4))))[:1]
            await self.thawed.wait()
            if command in (b"O", b"C"):
                answer = b"O" + struct.pack(">III", 6, 0, 0) if command == b"O" else b"a"
                writer.write(len(answer).to_bytes(4) + answer)

    async def clamd(self, reader: Reader, writer: Writer) -> None:
        """Act as a virus scanner that finds nothing."""
        await reader.readuntil(b"\0")
        while length := int.from_bytes(await reader.readexactly(4)):
            await reader.readexactly(length)
        await self.thawed.wait()
        writer.write(b"stream: OK\0")

    async def dovecot(self, reader: Reader, writer: Writer) -> None:
        """Act as Dovecot's authentication server. While it is frozen, only its password database hangs."""
        writer.write(b"VERSION\t1\t2\nMECH\tPLAIN\nDONE\n")
        while True:
            verb, number, *_ = (await reader.readuntil(b"\n")).split(b"\t")
            if verb == b"AUTH":
                await self.thawed.wait()
                writer.write(b"OK\t%s\n" % number)

    def _record(self, content: bytes) -> None:
        if found := _MARK.search(content):
            self.arrived.setdefault(found[0].decode(), time.monotonic())
