"""Asks the other workers of a node whether they are ready, so that one probe answers for the whole node.

The kernel gives each worker a share of the new connections, even if that worker refuses mail or hangs. A worker whose
process has ended gets none, and so does not count.
"""

import asyncio
from contextlib import closing

from smtp_edge.config.values.endpoints import Endpoint

READY = "/readyz"
"""The path of the readiness probe, for Kubernetes and load balancers."""
ANSWER_S = 1.5
"""How long a worker may take to answer. With a longer time, a load balancer would give up before it has the reason."""


async def find_obstacles(first: Endpoint, count: int) -> list[str]:
    """Return why any of the workers 2 to `count` are not ready, given the metrics address of worker 1."""
    if not first.port:  # each worker has chosen a port of its own
        return []
    endpoints = [first.dialled_locally().with_port(first.port + ahead) for ahead in range(1, count)]
    reasons = await asyncio.gather(*map(_ask, endpoints))
    return [f"worker {number}: {reason}" for number, reason in enumerate(reasons, 2) if reason]


async def _ask(endpoint: Endpoint) -> str:
    """Return why one worker is not ready, or an empty string."""
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
            with closing(writer):
                writer.write(f"GET {READY} HTTP/1.0\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                reason = await reader.readline()
    except ConnectionRefusedError:
        return ""
    except OSError, EOFError, ValueError, asyncio.LimitOverrunError:
        return "does not answer"
    return "" if head.startswith(b"HTTP/1.1 200 ") else reason.decode(errors="replace").strip()
