"""A client for clamd, the ClamAV virus scanner, which scans data that is sent with the command INSTREAM.

    -> zINSTREAM\\0   <length><chunk> ... <0>
    <- stream: OK\\0  |  stream: NAME FOUND\\0  |  ... ERROR\\0

If the data exceeds clamd's StreamMaxLength, clamd answers with ERROR before the end and resets the connection. If
clamd.conf sets AlertExceedsMax or AlertEncrypted, clamd reports content that it could not scan as FOUND, with a special
name in place of a virus name.
"""

import asyncio
import contextlib
import io
import re
import socket
import struct
import zipfile
from collections.abc import AsyncIterable, AsyncIterator
from dataclasses import dataclass

from smtp_edge.config.values.endpoints import Endpoint, check_host

ANSWER_BYTES_MAX = 4096
_FOUND = re.compile(r"stream: (?P<name>[ -~]{1,200}) FOUND")
_TOO_LARGE = "INSTREAM size limit exceeded"
_UNSCANNED = {
    "Heuristics.Encrypted.": "encrypted",
    "Heuristics.Limits.Exceeded": "beyond the limits of clamd",
}
"""Maps the prefixes of the names that clamd reports for unscanned content (clamd.conf(5)) to a reason."""
NESTED_ZIPS = 30
"""The nesting depth of a test zip file, which is scanned to learn whether clamd reports what it cannot unpack.

The depth must exceed clamd's MaxRecursion, which is 17 by default.
"""


class ClamdError(Exception):
    """clamd gave no usable answer."""


@dataclass(frozen=True, slots=True)
class Scan:
    """The result of a virus scan."""

    malware: str = ""
    """The name of the malware, or an empty string if none was found."""
    unscanned: str = ""
    """The reason why the content was not scanned completely, or an empty string if it was."""


def parse_address(text: str) -> tuple[str, int] | str:
    """Parse `unix:/path` into a path, or `host:port` into a pair. Raises ValueError."""
    endpoint = Endpoint.find(text)
    if endpoint is None:
        raise ValueError(f"{text!r} is neither unix:/path nor host:port")
    if not endpoint.path:
        check_host(endpoint.host)
    return endpoint.path or (endpoint.host, endpoint.port)


async def scan(connection: socket.socket, chunks: AsyncIterable[bytes]) -> Scan:
    """Have clamd scan a stream of bytes, and close the connection. Raises ClamdError or OSError.

    This uses a plain socket, because an asyncio stream loses received data when a write fails.
    """
    loop = asyncio.get_running_loop()
    with connection:
        with contextlib.suppress(ConnectionError):  # clamd hangs up on an overlong stream, but has answered
            await _send(loop, connection, chunks)
        return parse_answer(await _read(loop, connection))


async def _send(loop: asyncio.AbstractEventLoop, connection: socket.socket, chunks: AsyncIterable[bytes]) -> None:
    await loop.sock_sendall(connection, b"zINSTREAM\0")
    async for chunk in chunks:
        if chunk:  # a chunk of no bytes is the end
            await loop.sock_sendall(connection, struct.pack(">I", len(chunk)) + chunk)
    await loop.sock_sendall(connection, struct.pack(">I", 0))


async def _read(loop: asyncio.AbstractEventLoop, connection: socket.socket) -> bytes:
    answer = b""
    with contextlib.suppress(ConnectionError):
        while b"\0" not in answer and len(answer) < ANSWER_BYTES_MAX:
            piece = await loop.sock_recv(connection, ANSWER_BYTES_MAX)
            if not piece:
                break
            answer += piece
    return answer


def parse_answer(answer: bytes) -> Scan:
    """Parse clamd's answer to INSTREAM. Raises ClamdError if the answer is not a scan result."""
    text = answer.rstrip(b"\0\r\n").decode("ascii", "replace")
    if text == "stream: OK":
        return Scan()
    match = _FOUND.fullmatch(text)
    if match is not None:
        name = match["name"]
        reason = next((reason for prefix, reason in _UNSCANNED.items() if name.startswith(prefix)), "")
        return Scan(unscanned=f"{reason} ({name})") if reason else Scan(malware=name)
    if text.startswith(_TOO_LARGE):
        return Scan(unscanned="larger than clamd's StreamMaxLength")
    raise ClamdError(f"clamd answered {text[:80]!r}" if text else "clamd hung up without an answer")


async def reports_limits(connection: socket.socket) -> bool:
    """Return True if clamd reports content that exceeds its limits (AlertExceedsMax).

    The test is a scan of a deeply nested, empty archive.
    """
    archive = b""
    for _ in range(NESTED_ZIPS):
        archive = _zip(archive)

    async def chunks() -> AsyncIterator[bytes]:
        yield archive

    return bool((await scan(connection, chunks())).unscanned)


def _zip(content: bytes) -> bytes:
    whole = io.BytesIO()
    with zipfile.ZipFile(whole, "w") as file:
        file.writestr("nested.zip", content)
    return whole.getvalue()
