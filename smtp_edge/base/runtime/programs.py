"""Runs another program so that neither it nor its pipes outlast the caller."""

import asyncio
import contextlib
import functools
import os
import signal
from asyncio.subprocess import Process, SubprocessStreamProtocol
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

BUFFER_BYTES = 64 * 1024
STDIN = 0


@contextlib.asynccontextmanager
async def running(command: Sequence[str], **options: Any) -> AsyncIterator[Process]:
    """Start a program with the options of `asyncio.create_subprocess_exec`, and kill it if it outlasts the block.

    The pipes are closed too. asyncio would keep them until their end of file, which never comes if output is left
    unread or a child of the program has inherited them.
    """
    loop = asyncio.get_running_loop()
    streams = functools.partial(SubprocessStreamProtocol, BUFFER_BYTES, loop)
    transport, protocol = await loop.subprocess_exec(streams, *command, **options)
    process = Process(transport, protocol, loop)
    pipes = [transport.get_pipe_transport(number) for number in range(3)]
    try:
        yield process
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)  # `process.kill` could reap it behind asyncio's back
        if (stdin := cast("asyncio.WriteTransport | None", pipes[STDIN])) and stdin.get_write_buffer_size():
            stdin.abort()  # `close` would wait until somebody has read the rest
        for pipe in filter(None, pipes):
            pipe.close()
        await process.wait()
