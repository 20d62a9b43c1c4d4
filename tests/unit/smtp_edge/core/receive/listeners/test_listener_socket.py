"""Connections are counted from their arrival, and only as long as they last."""

import asyncio
import socket
import struct

import pytest
import uvloop

from tests.support.parts.listening import open_listener
from tests.waiting import until


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_health_checks_that_reset_at_once_use_up_no_limit(tmp_path, caplog, run):
    async def greeting():
        async with open_listener(tmp_path, connections_max=1) as door:
            for _ in range(50):
                with socket.create_connection((door.host, door.port)) as check:
                    check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await (await door.dial()).reply()  # all before it were accepted
            door.hang_up()
            await until(lambda: door.listener.present_count == 0)
            return await (await door.dial()).reply()

    assert run(greeting()).startswith("220 ")
    assert not caplog.records
