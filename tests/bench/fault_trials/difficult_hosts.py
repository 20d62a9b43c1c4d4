"""An hour of one real relay with hosts that refuse its sessions, say nothing, or are very slow.

    python3 deploy/run.py bench difficult_hosts [--minutes 60]

Each host has a route of its own. Those that take nothing have 0, 1 or 1,000 waiting messages, and count connections:
the bars follow from the pauses of docs/routing.md. So do the servers of a domain, which answer 421. The slow ones have
one message each, and must get one copy; the slowest needs ten minutes for it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ssl
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.fault_trials.dead_hops import DIRECT, HOST, name_server
from tests.bench.fault_trials.deferred import connect, submit
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.host import Host, listening
from tests.unit.smtp_edge.core.send.certificates import issue

WAITING = (0, 1, 1000)
REFUSALS = {
    "535": (b"220 host.test\r\n", b"250-host.test\r\n250 AUTH PLAIN\r\n", b"535 5.7.8 wrong password\r\n"),
    "421": (b"421 4.3.2 not now\r\n",),
    "554": (b"554 5.7.1 not you\r\n",),
    "nothing": (b"",),
}
PAUSES_S = {"535": (60, 3600), "421": (5, 45), "554": (5, 45), "nothing": (10, 60), "domain": (10, 3600)}
"""The first and the longest."""
JITTER = 0.2
FIRST_FAILURES = 5
"""Before the pauses begin."""
LOGIN = 'tls = "implicit"\ntls_ca = "{folder}/host.pem"\nuser = "relay"\npassword_file = "{folder}/password"'
LARGE_BYTES, LINE_BYTES_PER_S = 45_000_000, 80_000


class SessionRefuser(Host):
    """It says its lines, one for each of the client's, and hangs up."""

    def __init__(self, lines: tuple[bytes, ...]) -> None:
        super().__init__()
        self.lines, self.connections = lines, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            for line in self.lines:
                writer.write(line)
                await reader.readline()


class LateGreeter(Host):
    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(12)
        await super().serve(reader, writer)


class SlowScanner(Host):
    latency_s = 310


class SlowLine(Host):
    async def read_data(self, reader: asyncio.StreamReader) -> None:
        tail = b""
        while not tail.endswith(b"\r\n.\r\n"):
            piece = await reader.read(LINE_BYTES_PER_S) or await reader.readexactly(1)
            tail = tail[-4:] + piece
            await asyncio.sleep(len(piece) / LINE_BYTES_PER_S)


def count_allowed(first_s: float, longest_s: float, span_s: float) -> int:
    """Connections in this time, with pauses that double."""
    count, pause_s = FIRST_FAILURES, first_s
    while (span_s := span_s - (1 - JITTER) * pause_s) > 0:
        count, pause_s = count + 1, min(longest_s, 2 * pause_s)
    return count


async def serve_all(hosts: Mapping[str, Host], folder: Path, stack: contextlib.AsyncExitStack) -> str:
    """Let them listen; their sections of node.toml."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(issue("localhost", names=("localhost",)).write(folder / "host.pem"))
    (folder / "password").write_text("old")
    sections = []
    for name, host in hosts.items():
        login = name.startswith("535")
        text = HOST.format(number=name, port=await stack.enter_async_context(listening(host, tls if login else None)))
        if login:
            text = text.replace('tls = "none"', LOGIN.format(folder=folder)).replace("127.0.0.1", "localhost")
        sections.append(text)
    return "".join(sections)


async def send_all(relay: Relay) -> None:
    """The mail of each host."""
    counts = {f"{kind}-{count}": count for kind in REFUSALS for count in WAITING}
    counts |= {"late-greeting": 1, "late-reply": 1, "domain": 1}
    await submit(relay, [(f"s{n}@a.test", f"r{n}@dead{name}.test") for name in counts for n in range(counts[name])])
    async with connect(relay) as client:
        large = b"Subject: x\r\n\r\n" + (b"x" * 898 + b"\r\n") * (LARGE_BYTES // 900)
        await client.sendmail("s@a.test", "r@deadslow-line.test", large)


async def run(span_s: float) -> list[Row]:
    """The trial."""
    refusers = {f"{kind}-{count}": SessionRefuser(lines) for kind, lines in REFUSALS.items() for count in WAITING}
    slow = {"late-greeting": LateGreeter(), "late-reply": SlowScanner(), "slow-line": SlowLine()}
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = await serve_all(refusers | slow, folder, stack)
        refusers["domain-1"] = SessionRefuser(REFUSALS["421"])
        port, live = [await stack.enter_async_context(listening(host)) for host in (refusers["domain-1"], Host())]
        settings += DIRECT.format(names=await stack.enter_async_context(name_server()), port=port)
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"live": live}, settings=settings) as cluster:
            await asyncio.to_thread(cluster.start)
            await asyncio.gather(send_all(cluster.relays["relay A"]), asyncio.sleep(span_s))
    rows = [bar(f"copies, {name}", "1", str(host.copies), met=host.copies == 1) for name, host in slow.items()]
    for name, host in refusers.items():
        kind, waiting = name.split("-")
        most = count_allowed(*PAUSES_S[kind], span_s)
        text = f"connections, {kind}, {waiting} waiting"
        rows.append(bar(text, f"<= {most}", str(host.connections), met=0 < host.connections <= most))
    return rows


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    rows = asyncio.run(run(60 * parser.parse_args().minutes))
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
