"""The providers and the clients of `bench lines`. This program runs one of them, and prints a line a message.

    ends.py provider '[ADDRESS, PORTS]'
    ends.py client '[SENDER, KIND, [[NUMBER, SIZE], ...], GAP_S]'

It imports only the standard library, so that it takes little of the CPU that the nodes need.
"""

import asyncio
import base64
import contextlib
import json
import os
import random
import smtplib
import sys
import time
from collections.abc import Sequence

DOT = b"\r\n.\r\n"
CLIENT_PORT = 2525
PIECE_BYTES = 16_384
"""A provider notes the time after about this much mail data."""
LINE_BYTES = 78
LIFE_S = 600
"""A provider ends after this time, in case the bench was killed."""


def report(*values: object) -> None:
    """Print a line in one piece, because several clients share a file."""
    os.write(1, f"{json.dumps(values)}\n".encode())


async def read_data(reader: asyncio.StreamReader) -> list[tuple[float, int]]:
    """Read mail data, and return the time and the size of each piece."""
    progress = []
    piece = b""
    while not piece.endswith(DOT):
        try:
            piece = await reader.readuntil(DOT)
        except asyncio.LimitOverrunError as error:
            piece = await reader.readexactly(error.consumed)
        progress.append((round(time.time(), 3), len(piece)))
    return progress


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Accept all mail of one session. Each message has one recipient."""
    recipient = ""
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
        writer.write(b"220 provider.test ESMTP\r\n")
        while (line := await reader.readline()) and not line.startswith(b"QUIT"):
            if line.startswith(b"EHLO"):
                writer.write(b"250-provider.test\r\n250-8BITMIME\r\n250-PIPELINING\r\n")
            elif line.startswith(b"RCPT"):
                recipient = line.partition(b"<")[2].partition(b"@")[0].decode()
            elif line.startswith(b"DATA"):
                writer.write(b"354 go\r\n")
                report(recipient, writer.get_extra_info("peername")[0], await read_data(reader))
            writer.write(b"250 ok\r\n")
        writer.write(b"221 bye\r\n")


async def provide(address: str, ports: Sequence[int]) -> None:
    for port in ports:
        await asyncio.start_server(serve, address, port, limit=PIECE_BYTES)
    await asyncio.sleep(LIFE_S)


def submit(sender: str, kind: str, sizes: Sequence[tuple[int, int]], gap_s: float) -> None:
    """Submit messages of these numbers and sizes in one session. Their text is random, as that of attachments is."""
    text = base64.encodebytes(random.randbytes(max(size for _, size in sizes))).replace(b"\n", b"\r\n")
    with smtplib.SMTP("127.0.0.1", CLIENT_PORT, local_hostname="app.test") as session:
        for number, size_bytes in sizes:
            began = time.time()
            body = text[: max(1, size_bytes // LINE_BYTES) * LINE_BYTES]
            session.sendmail(sender, f"{kind}_{number}@example.net", b"Subject: test\r\n\r\n" + body)
            report(f"{kind}_{number}", began)
            time.sleep(max(0, began + gap_s - time.time()))


if __name__ == "__main__":
    if sys.argv[1] == "provider":
        asyncio.run(provide(*json.loads(sys.argv[2])))
    else:
        submit(*json.loads(sys.argv[2]))
