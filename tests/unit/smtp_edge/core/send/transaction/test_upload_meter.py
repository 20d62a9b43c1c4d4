"""The client reports how much of a message the next hop has really taken, and spares an upload that moves."""

import asyncio
import socket
import sys
from dataclasses import replace

import pytest

from router.decision import OutcomeKind
from router.uploads import Upload
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.transaction import upload_meter
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import HOST, job
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell what is acknowledged")
BODY = b"Subject: x\r\n\r\n" + (b"x" * 98 + b"\r\n") * 20_000
UPLOAD = Upload(len(BODY), 3, len(BODY), 0.0)


class Host:
    """A server that reads mail data only when the test tells it to, and the client that sends it one large message."""

    async def start(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32_768)
        self.listener.setblocking(False)
        self.loop = asyncio.get_running_loop()
        self.client = build_client()
        target = DeliveryTarget(HOST, "127.0.0.1", self.listener.getsockname()[1], tls="none")
        self.sending = asyncio.create_task(send_and_wait(self.client, target, replace(job(body=BODY), upload=UPLOAD)))
        self.session, _ = await self.loop.sock_accept(self.listener)
        for reply in (b"220 host.test", b"250 host.test", b"250 sender", b"250 recipient"):
            await self.loop.sock_sendall(self.session, reply + b"\r\n")
            await self.loop.sock_recv(self.session, 1000)
        await self.loop.sock_sendall(self.session, b"354 go on\r\n")
        await self.await_closed_window()

    def measure(self):
        return self.client.measure_uploads().get(UPLOAD)

    async def await_closed_window(self):
        await until(lambda: (progress := self.measure()) is not None and progress.is_window_closed)

    async def read(self, size_bytes):
        while size_bytes > 0:
            size_bytes -= len(await self.loop.sock_recv(self.session, size_bytes))

    async def finish(self):
        data = b""
        while not data.endswith(b"\r\n.\r\n"):
            data = data[-5:] + await self.loop.sock_recv(self.session, 100_000)
        await until(lambda: self.measure().unsent_bytes == 0)
        await self.loop.sock_sendall(self.session, b"250 queued\r\n")
        return (await self.sending).kind


@pytest.fixture
async def host():
    made = Host()
    await made.start()
    yield made
    made.sending.cancel()
    await made.client.close()
    made.session.close()
    made.listener.close()


async def test_bytes_count_as_unsent_until_the_host_has_them_although_the_socket_takes_more(host):
    before = host.measure().unsent_bytes
    assert before > len(BODY) - 200_000
    await host.read(500_000)
    await host.await_closed_window()
    assert before - host.measure().unsent_bytes == pytest.approx(500_000, abs=150_000)
    assert await host.finish() is OutcomeKind.ACCEPTED


async def test_an_upload_that_moves_goes_on_when_its_hop_is_given_up(host, monkeypatch):
    monkeypatch.setattr(upload_meter, "MOVING_S", 3600)
    await host.read(500_000)
    host.measure()
    host.client.forget(HOST)
    assert await host.finish() is OutcomeKind.ACCEPTED


async def test_an_upload_that_has_stopped_is_aborted_when_its_hop_is_given_up(host, monkeypatch):
    monkeypatch.setattr(upload_meter, "MOVING_S", 0)
    await host.read(100_000)
    host.measure()
    (transaction,) = host.client._transactions
    transaction.progress.dot_sent = False  # the socket's buffer may have taken the whole message
    host.client.forget(HOST)
    assert (await host.sending).kind is OutcomeKind.DISCONNECTED
