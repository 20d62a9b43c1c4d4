"""The end of a message that is held up in a socket can be taken back, without privileges."""

import select
import socket

import pytest

from smtp_edge.core.send.connection.tcp_state import hold_back_end, read_tcp_state
from tests.waiting import until

WRITTEN_BYTES = 30_000


@pytest.mark.parametrize(("family", "address"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
async def test_an_opened_window_does_not_release_what_is_held_back(family: socket.AddressFamily, address: str) -> None:
    with socket.socket(family) as server, socket.socket(family) as client:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        try:
            server.bind((address, 0))
        except OSError:
            pytest.skip(f"this machine lacks the address {address}")
        server.listen()
        client.connect(server.getsockname())
        with server.accept()[0] as session:
            client.sendall(bytes(WRITTEN_BYTES))
            await until(lambda: read_tcp_state(client).is_end_held_up)
            assert hold_back_end(client)
            received_bytes = 0
            while select.select([session], [], [], 0.05)[0]:
                received_bytes += len(session.recv(WRITTEN_BYTES))
            assert 0 < received_bytes < WRITTEN_BYTES
