"""A Unix socket with a full backlog makes a client wait, and one without a server refuses it."""

import asyncio
import socket

import pytest

from smtp_edge.base.runtime.unix_sockets import connect_unix


async def test_a_client_waits_for_room_in_the_backlog_but_not_for_a_dead_server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("socket")
        server.listen(0)
        with await connect_unix("socket"):
            second = asyncio.create_task(connect_unix("socket"))
            await asyncio.sleep(0)
            assert not second.done()
            server.accept()[0].close()
            with await second as connected:
                assert connected.getpeername() == "socket"
    with pytest.raises(ConnectionRefusedError):
        await connect_unix("socket")
