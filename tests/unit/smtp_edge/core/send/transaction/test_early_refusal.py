"""A server that refuses a large message in the middle and closes at once is still heard."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Callable

import pytest

from router.decision import OutcomeKind
from router.reading import Stage
from smtp_edge.core.send.attempt import AttemptResult, DeliveryTarget
from smtp_edge.core.send.connection.reply_stream import ReplyStream
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.send.jobs import HOST, job
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.waiting import LIMIT_S

BODY = b"Subject: large\r\n\r\n" + (b"x" * 998 + b"\r\n") * 1000


class AbruptServer(threading.Thread):
    """Accepts one envelope. When it is told to, it gives its last words and resets the connection."""

    def __init__(self, last_words: bytes, tls: ssl.SSLContext | None) -> None:
        super().__init__(daemon=True)
        self.listener, self.last_words, self.tls = socket.create_server(("127.0.0.1", 0)), last_words, tls
        self.go = threading.Event()

    def run(self) -> None:
        with self.listener:
            peer = self.listener.accept()[0]
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        peer.sendall(b"220 ready\r\n")
        while (command := peer.recv(1000)[:4]) not in (b"DATA", b""):
            if command == b"STAR" and self.tls is not None:
                peer.sendall(b"220 go\r\n")
                peer = self.tls.wrap_socket(peer, server_side=True)
            else:
                peer.sendall(b"250-hello\r\n250 STARTTLS\r\n" if command == b"EHLO" and self.tls else b"250 ok\r\n")
        with peer:
            peer.sendall(b"354 go\r\n")
            self.go.wait(LIMIT_S)
            peer.sendall(self.last_words)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "TLS"])
@pytest.mark.parametrize("last_words", [b"552 5.3.4 too large\r\n", b"250 ok\r\n", b"552 5.3"])
def test_a_whole_refusal_counts_although_the_next_write_fails(
    loop: str,
    tls: bool,
    last_words: bytes,
    server_context: ssl.SSLContext,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, write = AbruptServer(last_words, server_context if tls else None), ReplyStream.write

    def write_after_the_reset(stream: ReplyStream, data: bytes) -> None:
        if len(data) > 1000:
            server.go.set()
            server.join(LIMIT_S)
        write(stream, data)

    async def send() -> AttemptResult:
        client = build_client(hostname="client.test", connect_timeout_s=10, attempt_timeout_s=10)
        target = DeliveryTarget(HOST, "127.0.0.1", port, tls="encrypted" if tls else "none")
        try:
            return await send_and_wait(client, target, job(body=BODY))
        finally:
            await client.close()

    factory: Callable[[], asyncio.AbstractEventLoop] = pytest.importorskip(loop).new_event_loop
    monkeypatch.setattr(ReplyStream, "write", write_after_the_reset)
    port = server.listener.getsockname()[1]
    server.start()
    with asyncio.Runner(loop_factory=factory) as runner:
        result = runner.run(send())
    if last_words.startswith(b"552 5.3.4"):
        assert (result.kind, result.stage) == (OutcomeKind.MESSAGE_REFUSED, Stage.DOT)
        assert [str(reply) for reply in result.replies] == ["552 5.3.4 too large"]
    else:
        assert result.kind is OutcomeKind.DISCONNECTED
