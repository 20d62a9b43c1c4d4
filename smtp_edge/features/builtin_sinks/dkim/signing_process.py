"""Has a child process make RSA signatures, because a thread would compete with the event loop for the GIL.

The child starts at the first request. Each request carries its key, so a changed key needs no further step.
A request that the child cannot answer is returned to its caller, who signs in a thread. So a fault of the child only
delays mail. Only a node's own process runs a child; tests of sinks and the simulator have none.
"""

import asyncio
import contextlib
import itertools
import os
import pickle
import socket
from asyncio.subprocess import DEVNULL
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import structlog

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.batched_calls import CALLS_MAX
from smtp_edge.base.runtime.loop_batch import Batch
from smtp_edge.base.runtime.programs import running
from smtp_edge.base.runtime.python_command import build_python_command

log = structlog.get_logger()

COMMAND = build_python_command(f"{__package__}.signing")
START_S = 60.0
"""The time limit for the child's start. No mail waits for that."""
PATIENCE_S = 0.1
"""How long mail waits for a child that gives no answer. With more, a sink's short `timeout` could end first."""
ANSWER_S = 5.0
"""A child that gives no answer for this long is killed."""
PAUSE_S = 30.0
"""The time between a failure and the next child."""


class _Request(NamedTuple):
    """A digest to sign, and the future that its caller waits for."""

    der: bytes
    digest: bytes
    signature_bytes: int
    answer: asyncio.Future[bytes | None]

    def end(self, signature: bytes | None) -> None:
        if not self.answer.done():
            self.answer.set_result(signature)


class SigningProcess:
    """The parent's side of the child process. It has a child only while `run` is running."""

    def __init__(self) -> None:
        self._is_wanted = asyncio.Event()
        self._connection: _Connection | None = None

    async def sign(self, der: bytes, digest: bytes, signature_bytes: int) -> bytes | None:
        """Return the signature of a digest with a key in DER format, or None if the child is not ready or fails."""
        if self._connection is None or self._connection.is_stalled:
            self._is_wanted.set()
            return None
        answer: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        self._connection.requests.add(_Request(der, digest, signature_bytes, answer))
        return await answer

    async def run(self) -> None:
        """Start a child whenever one is wanted. Runs until it is cancelled, and then ends the child."""
        while True:
            self._is_wanted = asyncio.Event()
            await self._is_wanted.wait()
            try:
                await self._run_child()
            except (OSError, EOFError) as error:
                # Event dkim.process_failed: The process that makes RSA signatures has ended, hangs or cannot start.
                #   The node signs mail itself, which is slower, and starts another one later.
                log.warning("dkim.process_failed", reason=_describe(error))
            await asyncio.sleep(PAUSE_S)

    async def _run_child(self) -> None:
        """Start a child, and pass requests to it until it fails. Raises OSError or EOFError."""
        async with _start_child() as connection:
            self._connection = connection
            try:
                await connection.serve()
            finally:
                self._connection = None


class _Connection:
    """The requests to one child, which answers them in order."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.requests = Batch(self._send)
        self.is_stalled = False
        """True while an answer is overdue."""
        self._sent: deque[Sequence[_Request]] = deque()
        self._sent_count = asyncio.Semaphore(0)

    async def serve(self) -> None:
        """Pass on the child's answers until it fails. Raises OSError or EOFError."""
        try:
            while await self._sent_count.acquire():
                await self._read_answers(self._sent[0])
                self._sent.popleft()
                self.is_stalled = False
        finally:
            self._return_all()

    async def _read_answers(self, group: Sequence[_Request]) -> None:
        stall = asyncio.get_running_loop().call_later(PATIENCE_S, self._return_all)
        try:
            async with asyncio.timeout(ANSWER_S):
                for request in group:
                    request.end(await self._reader.readexactly(request.signature_bytes))
        finally:
            stall.cancel()

    def _return_all(self) -> None:
        """Let the callers of all open requests sign by themselves."""
        self.is_stalled = True
        self.requests.flush()
        for request in itertools.chain.from_iterable(self._sent):
            request.end(None)

    def _send(self, requests: Sequence[_Request]) -> None:
        """Send requests in groups. The callers of a group resume together, and so share a commit."""
        for group in itertools.batched(requests, CALLS_MAX, strict=False):
            self._sent.append(group)
            self._sent_count.release()
            if not self._writer.is_closing():
                self._writer.write(pickle.dumps([(request.der, request.digest) for request in group]))


@contextlib.asynccontextmanager
async def _start_child() -> AsyncIterator[_Connection]:
    """Start a child, and yield the connection once it is ready. Kill it at the end. Raises OSError or EOFError."""
    command = [*COMMAND, str(os.getpid())]
    async with contextlib.AsyncExitStack() as stack:
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            stack.callback(writer.close)
            program = running(command, stdin=theirs.fileno(), stdout=DEVNULL, stderr=DEVNULL)
            child = await stack.enter_async_context(program)
        async with asyncio.timeout(START_S):
            await reader.readexactly(1)
        # Event dkim.process_started: A child process now makes the node's RSA signatures.
        log.info("dkim.process_started", pid=child.pid)
        yield _Connection(reader, writer)


def _describe(error: OSError | EOFError) -> str:
    match error:
        case TimeoutError():
            return "no answer in time"
        case EOFError() | ConnectionError():
            return "it has ended"
    return describe_error(error)


SIGNING_PROCESS = SigningProcess()
"""The instance that all `dkim` sinks use."""
