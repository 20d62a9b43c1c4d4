"""Large mail on its way through the checks of a listener and the `dkim` sink: signatures, memory and passes."""

import base64
import email
import os
import tracemalloc
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from smtp_edge.base.smtp.dot_stuffing import DotStuffing, unstuff
from smtp_edge.base.storage.spool import Spool
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import KEPT_BYTES_MAX, MailDataOptions, MailDataWriter
from smtp_edge.envelope import Client, Envelope, MailData, ReceivedMessage, Recipient
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.milter.sink import Milter
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.session_hooks import SessionHooks
from smtp_edge.sinks.message.new_body import CHUNK_BYTES
from smtp_edge.sinks.testing import ask
from tests.e2e.support.dkim_verifiers import opendkim
from tests.long_form import for_release
from tests.support.parts.dkimpy import is_signed
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import record_of, write

HEADER = b"From: sue@example.org\r\nDate: Sat, 28 Feb 2026 12:00:00 +0000\r\n\r\n"
LINE = b"A line of the invoice.\r\n"
MIB = 1024 * 1024


class Signer:
    """Receives mail as a listener does, and signs it."""

    def __init__(self, folder: Path) -> None:
        key = rsa.generate_private_key(65537, 1024)
        self.record, self.spool = record_of(key), Spool(folder / "queue")
        self._chain = SinkChain([ConfiguredSink("dkim", DKIM("example.org", "mesh", str(write(folder, key))))])

    async def receive(self, mail: bytes, *, in_file: bool) -> MailData:
        options = MailDataOptions(50 * MIB, 0, kept_bytes_max=0 if in_file else KEPT_BYTES_MAX)
        writer, dots = MailDataWriter(options, self.spool.begin, ReceiveMemory(50 * MIB)), DotStuffing()
        for at in range(0, len(mail), CHUNK_BYTES):
            writer.feed(dots.feed(mail[at : at + CHUNK_BYTES]))
        data = writer.finish() or await writer.finish_file()
        assert isinstance(data, MailData)
        assert (data.path is not None) is in_file
        return data

    async def sign(self, data: MailData) -> MailData:
        received = ReceivedMessage(Client("192.0.2.1"), Envelope("sue@example.org", (Recipient("a@b.test"),)), data)
        signed = await SessionHooks(self._chain).data(received, self.spool.begin)
        assert isinstance(signed, ReceivedMessage)
        return signed.data

    def verifies(self, mail: bytes) -> bool:
        return is_signed(mail, self.record)


@pytest.fixture
def signer(tmp_path: Path) -> Signer:
    return Signer(tmp_path)


def read(data: MailData) -> bytes:
    return unstuff(data.inline or data.path.read_bytes())


def fill(size_bytes: int) -> bytes:
    """Return a message of this size that ends in the middle of a line."""
    lines, rest = divmod(size_bytes - len(HEADER) - 1, len(LINE))
    return HEADER + LINE * lines + b"x" * (rest + 1)


def with_attachment(text: str, file: bytes) -> bytes:
    return (
        HEADER[:-2]
        + b"MIME-Version: 1.0\r\nContent-Type: multipart/mixed; boundary=b\r\n\r\n"
        + b"--b\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\n%b\r\n"
        % text.encode()
        + b"--b\r\nContent-Type: application/pdf\r\nContent-Transfer-Encoding: base64\r\n\r\n"
        + base64.encodebytes(file).replace(b"\n", b"\r\n")
        + b"--b--\r\n"
    )


@pytest.mark.peer("opendkim")
@pytest.mark.parametrize("in_file", [False, *for_release(True)])
async def test_odd_bodies_verify_wherever_a_chunk_ends(signer: Signer, tmp_path: Path, in_file: bool) -> None:
    odd = (b" \t \r\ny\r\n", b" \r\n\r\n\r\n", b"\r\n \r\n\t\r\n", b"  \t y\r\n", b"\r\n.\r\n..\r\n", "é \r\n".encode())
    with opendkim(tmp_path, {"mesh._domainkey.example.org": signer.record}) as judge:
        for end in odd:
            for before_edge in range(len(end) + 1):
                mail = fill(CHUNK_BYTES - before_edge) + end
                signed = read(await signer.sign(await signer.receive(mail, in_file=in_file)))
                assert email.message_from_bytes(signed).get_payload(decode=True) == mail[len(HEADER) :]
                assert signer.verifies(signed), (end, before_edge)
                assert b"dkim=pass" in (await ask(Milter(judge.address), signed)).content[:500], (end, before_edge)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "file_bytes"),
    [("hello", 8 * MIB), ("Grüße\r\n.", 8 * MIB), ("Viele liebe Grüße an alle hier\r\n" * 250_000, 10)],
    ids=["plain", "converted", "large text"],
)
async def test_a_large_message_is_signed_without_being_in_memory(signer: Signer, text: str, file_bytes: int) -> None:
    file = os.urandom(file_bytes)
    data = await signer.receive(with_attachment(text, file), in_file=True)
    tracemalloc.start()
    try:
        signed = await signer.sign(data)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MIB
    assert list(signer.spool.path.glob("*/*")) == []
    assert {path for path in signer.spool.path.iterdir() if path.is_file()} == {signed.path}
    assert signer.verifies(mail := read(signed))
    assert mail.isascii()
    assert [part.get_payload(decode=True) for part in email.message_from_bytes(mail).get_payload()] == [
        text.encode(),
        file,
    ]


async def test_plain_mail_is_read_once_for_its_hash_and_once_for_the_new_header(signer: Signer) -> None:
    def count_read_bytes() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])

    await signer.sign(await signer.receive(HEADER, in_file=True))  # this imports what is needed
    data, before = await signer.receive(fill(4 * MIB) + b"\r\n", in_file=True), count_read_bytes()
    await signer.sign(data)
    assert (count_read_bytes() - before) / data.size_bytes == pytest.approx(2, abs=0.1)
