"""The smart host as its clients see it, over real sockets."""

import asyncio
import base64
import hashlib
import json
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from smtp_edge.testing import stand_in
from smtp_edge.testing.faults import Faults, HangRule, HostReply
from smtp_edge.testing.stand_in import StandIn, parse_arguments
from smtp_edge.tools.demo.submit import build_message, stuff
from tests.waiting import LIMIT_S


class Client:
    """A raw SMTP client: sends what it is told, in the pieces it is told."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def reply(self) -> str:
        lines = []
        while True:
            line = (await asyncio.wait_for(self.reader.readline(), LIMIT_S)).decode().rstrip()
            lines.append(line)
            if line[3:4] != "-":
                return "\n".join(lines)

    async def ask(self, text: str) -> str:
        self.writer.write(text.encode() + b"\r\n")
        return await self.reply()


class Bench:
    def __init__(self, host: StandIn, ledger: Path) -> None:
        self.host, self.ledger = host, ledger
        self.port = 0
        self.clients: list[Client] = []

    async def connect(self) -> Client:
        client = Client(*await asyncio.open_connection("127.0.0.1", self.port))
        self.clients.append(client)
        assert (await client.reply()).startswith("220 ")
        return client

    def records(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.ledger.read_text().splitlines()]


@pytest.fixture
async def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    ledger = tmp_path / "ledger"
    monkeypatch.setattr(stand_in, "GREYLIST_S", 0.05)
    options = parse_arguments([f"--ledger={ledger}", "--refuse=nobody", "--greylist=later", "--keep-data"])
    bench = Bench(StandIn(options), ledger)
    server = await bench.host.listen()
    bench.port = server.sockets[0].getsockname()[1]
    yield bench
    for client in bench.clients:
        client.writer.close()
    server.close()


async def begin(client: Client) -> None:
    await client.ask("EHLO client.test")
    assert (await client.ask("MAIL FROM:<a@x.test> BODY=8BITMIME SIZE=10")).startswith("250")
    assert (await client.ask("RCPT TO:<b@y.test>")).startswith("250")
    assert (await client.ask("DATA")).startswith("354")


async def test_the_demo_host_offers_the_extensions_that_relays_need(bench: Bench) -> None:
    client = await bench.connect()
    answer = await client.ask("EHLO client.test")
    words = {line[4:].split()[0] for line in answer.splitlines()}
    assert words >= {"PIPELINING", "SIZE", "8BITMIME", "SMTPUTF8", "ENHANCEDSTATUSCODES"}


async def test_the_line_is_written_before_the_250(bench: Bench) -> None:
    client = await bench.connect()
    await begin(client)
    message = build_message("m-1")
    client.writer.write(stuff(message))
    assert (await client.reply()).startswith("250")
    (record,) = bench.records()
    body = message.partition(b"\r\n\r\n")[2]
    assert record["id"] == "m-1"
    assert record["body_sha256"] == hashlib.sha256(body).hexdigest()
    assert (record["client"], record["sender"], record["recipients"]) == ("client.test", "a@x.test", ["b@y.test"])


async def test_a_pipelined_transaction_in_one_write(bench: Bench) -> None:
    client = await bench.connect()
    await client.ask("EHLO client.test")
    client.writer.write(b"MAIL FROM:<>\r\nRCPT TO:<b@y.test>\r\nRCPT TO:<nobody@y.test>\r\nDATA\r\n")
    assert [(await client.reply())[:9] for _ in range(4)] == ["250 2.1.0", "250 2.1.5", "550 5.1.1", "354 End d"]
    client.writer.write(b"Subject: one\r\n\r\nbody\r\n.\r\nQUIT\r\n")
    assert [(await client.reply())[:3] for _ in range(2)] == ["250", "221"]


async def test_a_client_that_left_after_its_final_dot_has_delivered(bench: Bench) -> None:
    client = await bench.connect()
    await begin(client)
    client.writer.write(stuff(build_message("m-2")))
    await client.writer.drain()
    client.writer.close()
    async with asyncio.timeout(LIMIT_S):
        while not bench.records():  # noqa: ASYNC110 the other side is the file
            await asyncio.sleep(0)
    assert bench.records()[0]["id"] == "m-2"


async def test_a_message_without_its_final_dot_is_not_recorded(bench: Bench) -> None:
    client = await bench.connect()
    await begin(client)
    client.writer.write(b"Subject: half\r\n\r\nbod")
    client.writer.close()
    other = await bench.connect()
    await begin(other)
    other.writer.write(stuff(build_message("m-3")))
    assert (await other.reply()).startswith("250")
    assert [record["id"] for record in bench.records()] == ["m-3"]


async def test_data_without_recipients_is_out_of_order(bench: Bench) -> None:
    client = await bench.connect()
    await client.ask("EHLO client.test")
    assert (await client.ask("DATA")).startswith("503")
    assert (await client.ask("MAIL nonsense")).startswith("501")
    assert (await client.ask("MAIL FROM:<a@x> SIZE=999999999")).startswith("552")


@pytest.mark.parametrize(
    "data", [b"", b".dot first\r\n\r\n..two dots\r\n.\r\nlast.\r\n", b"\xff" * 5000 + b"\r\n"], ids=len
)
async def test_mail_data_is_kept_as_it_was_sent(bench, data):
    client = await bench.connect()
    await begin(client)
    client.writer.write(stuff(data) if data else b".\r\n")
    assert (await client.reply()).startswith("250")
    assert base64.b64decode(bench.records()[0]["data"]) == data


async def test_after_421_no_pipelined_command_is_answered(bench):
    bench.host.set_faults(Faults(replies=(HostReply("421-4.7.0 Try\n421 4.7.0 later", "mail"),)))
    client = await bench.connect()
    await client.ask("EHLO client.test")
    assert await client.ask("MAIL FROM:<>\r\nRCPT TO:<b@y.test>") == "421-4.7.0 Try\n421 4.7.0 later"
    assert await client.reader.read() == b""


@pytest.mark.parametrize(("keeps", "kept"), [(True, 1), (False, 0)])
async def test_a_hang_at_the_dot_is_answered_when_it_ends(bench, keeps, kept):
    bench.host.set_faults(Faults(hangs=(HangRule(at="dot", keeps=keeps),)))
    client = await bench.connect()
    await begin(client)
    reply = asyncio.ensure_future(client.ask("."))
    await begin(await bench.connect())
    assert (reply.done(), len(bench.records())) == (False, kept)
    bench.host.set_faults(Faults())
    assert ((await reply)[:3], len(bench.records())) == ("250", 1)


async def test_a_fault_before_mail_ends_the_open_sessions(bench):
    client = await bench.connect()
    bench.host.set_faults(Faults(hangs=(HangRule(at="greeting"),)))
    assert await client.reply() == ""


async def test_a_greylisted_recipient_is_taken_later(bench: Bench) -> None:
    client = await bench.connect()
    await client.ask("EHLO x")
    await client.ask("MAIL FROM:<a@b>")
    assert await client.ask("RCPT TO:<later@x.test>") == "451 4.7.1 Greylisted, come back later"
    async with asyncio.timeout(LIMIT_S):
        while (await client.ask("RCPT TO:<later@x.test>")).startswith("451"):  # noqa: ASYNC110  (a client may poll)
            await asyncio.sleep(0.01)
    assert await client.ask("RCPT TO:<other@x.test>") == "250 2.1.5 Ok"


@pytest.mark.parametrize(("limit", "admitted"), [(2, [True, True, False, True, False]), (0, [True] * 5)])
def test_messages_beyond_the_limit_for_a_second_are_not_admitted(
    tmp_path: Path, limit: int, admitted: list[bool]
) -> None:
    host = StandIn(parse_arguments([f"--ledger={tmp_path}/ledger", f"--per-second-max={limit}"]))
    assert [host.admits(now) for now in (0.0, 0.5, 0.9, 1.0, 1.4)] == admitted


async def test_a_message_above_the_size_limit_is_refused(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stand_in, "SIZE_BYTES_MAX", 1000)
    client = await bench.connect()
    await begin(client)
    client.writer.write(stuff(build_message("m-4")))
    assert (await client.reply()).startswith("552")
    assert bench.records() == []


async def test_a_message_waits_while_all_workers_are_busy(tmp_path: Path) -> None:
    host = StandIn(parse_arguments([f"--ledger={tmp_path}/ledger", "--rate=20", "--workers=2"]))
    admitted: list[str] = []

    async def send(name: str) -> None:
        async with host.take_turn():
            admitted.append(name)

    async with host.take_turn(), host.take_turn():
        waiting = asyncio.gather(send("third"), send("fourth"))
        await asyncio.sleep(0)
        assert admitted == []
    await waiting
    assert admitted == ["third", "fourth"]


async def test_a_degraded_host_fails_its_share_of_the_messages(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stand_in, "random", random.Random(1))
    bench.host.set_faults(Faults(error_rate=0.25))
    client = await bench.connect()
    await client.ask("EHLO client.test")
    replies = []
    for _ in range(100):
        replies.append(await client.ask("MAIL FROM:<a@x.test>"))
        await client.ask("RSET")
    assert 15 < replies.count("451 4.3.0 Try again later") < 35


async def test_a_host_with_an_error_interval_fails_every_third_message_and_does_not_keep_it(bench: Bench) -> None:
    bench.host.set_faults(Faults(error_interval=3))
    client = await bench.connect()
    codes = []
    for number in range(6):
        await begin(client)
        client.writer.write(stuff(build_message(f"m-{number}")))
        codes.append((await client.reply())[:3])
    assert codes == ["250", "250", "451", "250", "250", "451"]
    assert len(bench.records()) == 4
