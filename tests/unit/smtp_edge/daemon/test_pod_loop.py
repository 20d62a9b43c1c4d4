"""In a pod, uvloop looks up the names that the search list has chosen."""

import asyncio
import socket

import pytest

from gossip.search_list import PodResolver, SearchList

pod_loop = pytest.importorskip("smtp_edge.daemon.pod_loop")


class ToLoopback(PodResolver):
    def qualify(self, host: str) -> str:
        return {"hooks.invalid": "127.0.0.1"}[host]


def test_look_ups_and_connections_use_the_chosen_name() -> None:
    async def connect(port: int) -> list[tuple[str, int]]:
        loop = asyncio.get_running_loop()
        ((*_, found),) = await loop.getaddrinfo("hooks.invalid", port, type=socket.SOCK_STREAM)
        transport, _ = await loop.create_connection(asyncio.Protocol, "hooks.invalid", port)
        connected = transport.get_extra_info("peername")
        transport.close()
        return [found, connected]

    resolver = ToLoopback(SearchList(("cluster.local.",), ("corp.example.",), 5), socket.getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        assert asyncio.run(connect(address[1]), loop_factory=lambda: pod_loop.PodLoop(resolver)) == [address, address]
