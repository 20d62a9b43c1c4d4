"""An SMTP server on loopback that delays its greeting, its replies or its reading."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Slow:
    """A server that waits before it does what a script says."""

    def __init__(self, *, greeting_s: float = 0, reply_s: float = 0, final_s: float = 0, block_s: float = 0) -> None:
        self.greeting_s, self.reply_s, self.final_s, self.block_s = greeting_s, reply_s, final_s, block_s
        self.bodies = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await asyncio.sleep(self.greeting_s)
            writer.write(b"220 slow.test ESMTP\r\n")
            while line := await reader.readline():
                verb = line[:4].upper()
                if verb in (b"MAIL", b"RCPT", b"DATA"):
                    await asyncio.sleep(self.reply_s)
                writer.write(b"354 go on\r\n" if verb == b"DATA" else b"250 ok\r\n")
                if verb == b"DATA":
                    tail = b""
                    while not tail.endswith(b"\r\n.\r\n"):
                        await asyncio.sleep(self.block_s)
                        tail = (tail + await reader.read(1 << 20))[-5:]
                    self.bodies += 1
                    await asyncio.sleep(self.final_s)
                    writer.write(b"250 taken\r\n")
        except OSError, asyncio.CancelledError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def slow_server(slow: Slow) -> AsyncIterator[int]:
    server = await asyncio.start_server(slow.serve, "127.0.0.1", 0, limit=1 << 16)
    yield server.sockets[0].getsockname()[1]
    server.close()
