"""The longest stall of a node's event loop while a large message passes a built-in sink, a conversion or a bounce.

    python3 deploy/run.py bench loop_stalls [--megabytes 50] [--shape text] [--case dkim]

A real node runs with a probe that wakes up every millisecond. Each figure is the longest time between two wake-ups,
from the client's MAIL command to the end of the delivery. The figure in brackets counts only the node's own
processor time, so other programs disturb it less. The case `relay` has no sink, and shows the machine's noise.
The sinks that never see a message's content are left out. All servers that the sinks call are stand-ins on loopback.
"""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import smtplib
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import dns.message
import dns.rcode
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smtp_edge.sinks.api import Command, DeliveryOutcome, Reply, Sink, Verb
from smtp_edge.testing.ports import find_port
from tests.bench.lab.figures import table

SMTPMESH = (sys.executable, "-m", "smtp_edge.cli")
DELIVERING = ("applier", "maildir", "sql", "webhook")
FILTERING = ("aliases", "archive", "authres", "clamav", "disclaimer", "exec", "lists", "milter", "mtahooks", "rewrite")
CASES = ("relay", *FILTERING, "dkim", *DELIVERING, "conversion", "bounce", "whole-bounce")
OUTCOMES = {
    "applier": ["held"],
    "aliases": ["relayed", "relayed"],
    "lists": ["relayed", "relayed"],
    "bounce": ["failed", "relayed"],
    "whole-bounce": ["failed", "relayed"],
}
"""The final states of the deliveries in each case, unless there is just one, which is relayed."""
RETURNED_BYTES_MAX = 16 * 1024 * 1024
"""The largest message that a bounce can return whole. The case `whole-bounce` stays just below this size."""
SHAPES: dict[str, Callable[[int], bytes]] = {
    "attachment": lambda size: base64.encodebytes(os.urandom(size * 57 // 78)).replace(b"\n", b"\r\n"),
    "text": lambda size: "a line of a log, with grün in it\r\n".encode() * (size // 35),
    "one-line": lambda size: b"word " * (size // 5) + b"\r\n",
    "empty-lines": lambda size: b"\r\n" * (size // 2) + "grün\r\n".encode(),
}
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Probe(Sink):
    """Runs in the node. The command XSTALL returns the longest stall and the finished deliveries since the last one."""

    verbs = (Verb("XSTALL"),)

    async def start(self) -> None:
        self._longest_s, self._busy_s, self._states = 0.0, 0.0, list[str]()
        self._task = asyncio.create_task(self._tick())

    async def stop(self) -> None:
        self._task.cancel()

    async def _tick(self) -> None:
        while True:
            wall, processor = time.perf_counter(), time.process_time()
            await asyncio.sleep(0.001)
            stall_s = time.perf_counter() - wall
            self._longest_s = max(self._longest_s, stall_s)
            self._busy_s = max(self._busy_s, min(stall_s, time.process_time() - processor))

    async def outcome(self, outcome: DeliveryOutcome) -> None:
        self._states += [outcome.state] * (outcome.state != "deferred")

    async def command(self, command: Command) -> Reply:
        text = json.dumps([self._longest_s, self._busy_s, self._states])
        self._longest_s, self._busy_s, self._states = 0.0, 0.0, []
        return Reply(250, text, "2.0.0")


def build_message(case: str, shape: str, size_bytes: int) -> bytes:
    """Build a multipart message with a short text and one large part."""
    signature = "DKIM-Signature: v=1; a=rsa-sha256; c=relaxed/relaxed; d=a.test; s=s; h=from; bh=AA==; b=AA==\r\n"
    encoding = "base64" if shape == "attachment" else "8bit"
    head = (
        f"{signature * (case == 'authres')}From: ann@a.test\r\nSubject: large\r\nMIME-Version: 1.0\r\n"
        "Content-Type: multipart/mixed; boundary=b\r\n\r\n--b\r\nContent-Type: text/plain; charset=utf-8\r\n"
        f"Content-Transfer-Encoding: 8bit\r\n\r\nGrüße\r\n--b\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n"
    )
    size_bytes = min(size_bytes, RETURNED_BYTES_MAX - 4096) if case == "whole-bounce" else size_bytes
    return head.encode() + SHAPES[shape](size_bytes) + b"--b--\r\n"


def play_host(extensions: str) -> Serve:
    """Return a smart host that offers these extensions, and refuses recipients in the domains of the bounce cases."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 host.test\r\n")
        while line := await reader.readline():
            reply = "550 5.1.1 no such user" if b"bounce.test" in line else "250 ok"
            if line.startswith(b"EHLO"):
                reply = f"250-host.test\r\n250 {extensions}"
            elif line.startswith(b"DATA"):
                writer.write(b"354 go on\r\n")
                tail = b""
                while not tail.endswith(b"\r\n.\r\n") and (chunk := await reader.read(1 << 20)):
                    tail = (tail + chunk[-5:])[-5:]
            writer.write(f"{reply}\r\n".encode())

    return serve


async def play_clamd(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\0")
    while size := int.from_bytes(await reader.readexactly(4)):
        await reader.readexactly(size)
    writer.write(b"stream: OK\0")


async def play_milter(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while (command := (await reader.readexactly(int.from_bytes(await reader.readexactly(4))))[:1]) != b"Q":
        answer = b"O" + (6).to_bytes(4) + bytes(8) if command == b"O" else b"c"
        if command != b"D":
            writer.write(len(answer).to_bytes(4) + answer)


async def play_hook(request: web.BaseRequest) -> web.Response:
    while await request.content.readany():
        pass
    return web.json_response({"action": "accept"})


class NameServer(asyncio.DatagramProtocol):
    """Answers that no name exists."""

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
        response.set_rcode(dns.rcode.NXDOMAIN)
        self._transport.sendto(response.to_wire(), addr)


async def listen(serve: Serve) -> int:
    async def session(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            await serve(reader, writer)

    return (await asyncio.start_server(session, "127.0.0.1", 0)).sockets[0].getsockname()[1]


async def configure_sinks(folder: Path) -> dict[str, str]:
    """Start the stand-ins and write the files that the sinks need. Return the settings of each sink as TOML."""
    loop = asyncio.get_running_loop()
    http = (await loop.create_server(web.Server(play_hook), "127.0.0.1", 0)).sockets[0].getsockname()[1]
    names = (await loop.create_datagram_endpoint(NameServer, ("127.0.0.1", 0)))[0].get_extra_info("sockname")[1]
    key = rsa.generate_private_key(65537, 2048)
    (folder / "dkim.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (folder / "aliases").write_text("talk-owner@aliases.test: bob@relay.test\n")
    (folder / "secret").write_text("whsec_" + "QUJD" * 8)
    (folder / "maildir.test" / "talk-owner").mkdir(parents=True)
    return {
        "aliases": f'path = "{folder}/aliases"',
        "applier": f'database = "sqlite:{folder}/applier.db", secret_file = "{folder}/secret", '
        f'tables.t = {{ key = "i", columns.i = "text" }}',
        "archive": f'folder = "{folder}"',
        "authres": f'dns_servers = ["127.0.0.1:{names}"]',
        "clamav": f'address = "127.0.0.1:{await listen(play_clamd)}"',
        "disclaimer": 'text = "a footer"',
        "exec": 'command = ["/bin/sh", "-c", "cat >/dev/null"]',
        "lists": 'lists."talk@lists.test".owners = ["bob@relay.test"]',
        "maildir": f'root = "{folder}"',
        "milter": f'address = "inet:127.0.0.1:{await listen(play_milter)}"',
        "mtahooks": f'url = "http://127.0.0.1:{http}/"',
        "rewrite": 'masquerade = ["test"]',
        "sql": f'url = "sqlite+aiosqlite:///{folder}/sql.db", mailboxes = "any"',
        "webhook": f'url = "http://127.0.0.1:{http}/", secret_file = "{folder}/secret"',
        "dkim": f'domain = "a.test", selector = "s", key = "{folder}/dkim.pem"',
    }


async def configure(folder: Path, port: int) -> str:
    """Return a node.toml in which mail to the domain CASE.test takes the way of that case."""
    taken = {port}
    text = f"""
        node = {{ name = "a", hostname = "a.test" }}
        gossip.listen = "127.0.0.1:{find_port(taken)}"
        mesh.listen = "127.0.0.1:{find_port(taken)}"
        dns.check_dkim = false
        dsn.return_bytes_max = {RETURNED_BYTES_MAX}
        listener = [{{ listen = "127.0.0.1:{port}", allow_networks = ["127.0.0.1"], size_bytes_max = 1000000000 }}]
        [[sink]]
        use = "tests.bench.benchmarks.loop_stalls:Probe"
    """
    for name, settings in (await configure_sinks(folder)).items():
        text += f'[[sink]]\nuse = "{name}"\nrule = "rcpt to=*@{name}.test"\nwith = {{ {settings} }}\n'
    exits = {name: f'sink = "{name}"' for name in DELIVERING}
    for name, extensions in (("relay", "8BITMIME"), ("conversion", "HELP")):
        exits[name] = f'host = "127.0.0.1"\nport = {await listen(play_host(extensions))}'
    for name, keys in exits.items():
        domain = "*" if name == "relay" else f"{name}.test"
        text += f'[[smart_host]]\nname = "{name}"\n{keys}\n'
        text += f'[[route]]\nname = "{name}"\ndomains = ["{domain}"]\nvia = ["{name}"]\n'
    return text


def measure(port: int, case: str, message: bytes) -> str:
    """Send one message, wait for the end of its delivery, and return the longest stall in milliseconds."""
    expected = OUTCOMES.get(case, ["relayed"])
    with smtplib.SMTP("127.0.0.1", port, "client.test", timeout=120) as client:
        client.ehlo()
        client.docmd("XSTALL")
        client.mail("ann@a.test", ["BODY=8BITMIME", "RET=FULL"])
        client.rcpt(f"talk-owner@{case}.test")
        client.docmd("DATA")
        client.send(message + b".\r\n")
        if (reply := client.getreply())[0] != 250:
            raise SystemExit(f"{case}: the message got {reply}")
    longest_s, busy_s, states, deadline = 0.0, 0.0, list[str](), time.monotonic() + 60
    while len(states) < len(expected) and time.monotonic() < deadline:
        time.sleep(0.1)
        with smtplib.SMTP("127.0.0.1", port, "client.test", timeout=120) as client:
            client.ehlo()
            stall_s, spent_s, ended = json.loads(client.docmd("XSTALL")[1].partition(b" ")[2])
        longest_s, busy_s, states = max(longest_s, stall_s), max(busy_s, spent_s), states + ended
    if states != expected:
        raise SystemExit(f"{case}: the deliveries ended as {states}, not as {expected}")
    return f"{longest_s * 1000:.0f} ({busy_s * 1000:.0f})"


async def run(folder: Path, cases: list[str], shapes: list[str], size_bytes: int) -> None:
    config, port = folder / "a" / "node.toml", find_port(set())
    await asyncio.to_thread(subprocess.run, [*SMTPMESH, "init", config.parent], check=True, capture_output=True)
    config.write_text(await configure(folder, port))
    with (folder / "log").open("w") as log:
        node = await asyncio.create_subprocess_exec(*SMTPMESH, "run", "--config", config, stderr=log)
    rows = [["longest stall, ms", *shapes]]
    try:
        command = [*SMTPMESH, "status", "--wait", "--timeout", "30s", "--config", config]
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
        for case in cases:
            await asyncio.to_thread(measure, port, case, build_message(case, "text", 200_000))  # for late imports
            messages = (build_message(case, shape, size_bytes) for shape in shapes)
            rows.append([case, *[await asyncio.to_thread(measure, port, case, message) for message in messages]])
    except BaseException:
        print((folder / "log").read_text()[-2000:])
        raise
    finally:
        print(table(rows))
        if node.returncode is None:
            node.terminate()
        await node.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=50)
    parser.add_argument("--shape", action="append", choices=SHAPES, help="the large part's content; default: all")
    parser.add_argument("--case", action="append", choices=CASES, help="default: all")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="sm-stalls-") as folder:
        size_bytes = int(arguments.megabytes * 1_000_000)
        asyncio.run(run(Path(folder), arguments.case or list(CASES), arguments.shape or list(SHAPES), size_bytes))


if __name__ == "__main__":
    main()
