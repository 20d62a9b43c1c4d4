"""The virus scanner against the real clamd: found on the way in, once in a mesh, and three ways of clamd to fail.

smtplib -> relay A (sink clamav) ──> relay B ──> smart host S;  clamd knows one signature of its own, and no others
"""

import contextlib
import io
import json
import signal
import smtplib
import socket
import threading
import zipfile
from collections.abc import Iterator
from email.message import EmailMessage
from email.policy import SMTP
from pathlib import Path

import pytest
import structlog

from smtp_edge.features.builtin_sinks.clamav.sink import ClamAV
from smtp_edge.sinks.testing import ask
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.e2e.support.clamd import LIMITS, MALWARE, clamd, lie
from tests.repository.pages import BLOCKS, CLAMD_CONF
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.keeper import Keeper

pytestmark = pytest.mark.peer("clamd")

SINK = """
[[sink]]
use = "clamav"
timeout = "3s"
on_failure = "{policy}"
with = {{ address = "unix:{socket}", infected = "{infected}" }}
"""


@contextlib.contextmanager
def mesh(
    folder: Path, address: Path, *, policy: str = "tempfail", infected: str = "reject", relays: str = "A"
) -> Iterator[tuple[Cluster, Keeper]]:
    """The last relay alone reaches the keeper."""
    settings = SINK.format(socket=address, policy=policy, infected=infected)
    with Keeper() as keeper, contextlib.ExitStack() as stack:
        cluster = Cluster(folder, relays=tuple(relays), hosts=(), external={"k": keeper.port}, settings=settings)
        stack.enter_context(cluster)
        for relay in list(cluster.relays.values())[:-1]:
            text = relay.config.read_text()
            relay.config.write_text(text.replace(f"port = {keeper.port}", f"port = {closed_port()}"))
        cluster.start()
        if len(relays) > 1:
            wait_members(cluster, admin_calls(cluster))
        yield cluster, keeper


def send(relay: Relay, text: bytes, *names: str) -> tuple[int, str]:
    """The reply to the final dot."""
    with smtplib.SMTP(*relay.smtp, timeout=30) as client:
        client.ehlo()
        client.mail("sender@demo.test")
        for name in names or ("ann",):
            assert client.rcpt(f"{name}@demo.test")[0] == 250
        code, reply = client.data(b"Subject: x\r\nX-Virus-Status: Clean (says who?)\r\n\r\n" + text + b"\r\n")
        return code, reply.decode()


def labels(keeper: Keeper) -> list[list[bytes]]:
    """Of every message that arrived."""
    return [
        [line for line in kept.data.partition(b"\r\n\r\n")[0].split(b"\r\n") if line.startswith(b"X-Virus")]
        for kept in keeper.messages
    ]


def test_malware_is_refused_and_the_rest_is_labelled(folder: Path) -> None:
    with clamd(folder / "clamd") as scanner, mesh(folder / "c", scanner.socket) as (cluster, keeper):
        relay = cluster.relays["relay A"]
        refused = (550, "5.7.1 the message contains malware: Smtpmesh.Test.UNOFFICIAL")
        assert send(relay, b"harmless")[0] == 250
        assert send(relay, MALWARE) == refused
        assert send(relay, MALWARE, "ann", "bob") == refused
        wait_until(lambda: len(keeper.messages) == 1, 20, "the clean message")
        assert send(relay, b"y" * 78 + (b"\r\n" + b"y" * 78) * 20_000)[0] == 250
        wait_until(lambda: len(keeper.messages) == 2, 20, "the large message")
        assert labels(keeper) == [
            [b"X-Virus-Status: Clean"],
            [b"X-Virus-Status: Not scanned; larger than clamd's StreamMaxLength"],
        ]


def test_malware_in_quarantine_waits_until_an_operator_releases_it(folder: Path) -> None:
    with (
        clamd(folder / "clamd") as scanner,
        mesh(folder / "c", scanner.socket, infected="quarantine") as (
            cluster,
            keeper,
        ),
    ):
        relay = cluster.relays["relay A"]
        assert send(relay, MALWARE)[0] == 250
        (held,) = json.loads(smtpmesh(relay, "queue", "--state", "held", "--json").stdout)["deliveries"]
        assert "malware: Smtpmesh.Test.UNOFFICIAL" in json.dumps(held)
        assert smtpmesh(relay, "queue", "release", held["queue_id"]).returncode == 0
        wait_until(lambda: len(keeper.messages) == 1, 20, "the message that was released")


def test_a_message_is_scanned_once_on_its_way_through_a_mesh(folder: Path) -> None:
    with clamd(folder / "clamd") as scanner, mesh(folder / "c", scanner.socket, relays="AB") as (cluster, keeper):
        relay = cluster.relays["relay A"]
        assert send(relay, MALWARE)[0] == 550
        assert send(relay, b"harmless")[0] == 250
        wait_until(lambda: len(keeper.messages) == 1, 20, "the clean message")
        assert labels(keeper) == [[b"X-Virus-Status: Clean"]]
        assert keeper.messages[0].data.count(b"Received: ") == 2


def zipped(*contents: bytes) -> bytes:
    whole = io.BytesIO()
    with zipfile.ZipFile(whole, "w", zipfile.ZIP_DEFLATED) as file:
        for number, content in enumerate(contents):
            file.writestr(str(number), content)
    return whole.getvalue()


def with_attachment(content: bytes) -> bytes:
    mail = EmailMessage(policy=SMTP)
    mail["Subject"] = "archive"
    mail.set_content("see the attachment")
    mail.add_attachment(content, maintype="application", subtype="zip", filename="x.zip")
    return mail.as_bytes()


async def test_archives_beyond_the_limits_of_clamd_are_neither_clean_nor_malware(folder: Path) -> None:
    nested = b"harmless"
    for _ in range(20):
        nested = zipped(nested)
    with clamd(folder / "clamd") as scanner:
        sink = ClamAV(f"unix:{scanner.socket}")
        for archive in (nested, zipped(*[b"\0" * 20_000_000] * 7)):
            outcome = await ask(sink, with_attachment(archive))
            assert outcome.content.startswith(b"X-Virus-Status: Not scanned; beyond the limits of clamd (Heuristics.L")
            held = await ask(ClamAV(f"unix:{scanner.socket}", unscanned="quarantine"), with_attachment(archive))
            assert held.held
        assert (await ask(sink, with_attachment(zipped(b"harmless")))).content.startswith(b"X-Virus-Status: Clean\r\n")
        assert (await ask(sink, with_attachment(zipped(MALWARE)))).reply.startswith("550 5.7.1")


async def count_warnings(folder: Path, limits: str) -> int:
    """Scan two messages with these lines in clamd.conf, and count the warnings that clamd hides its limits."""
    with clamd(folder / "clamd", limits) as scanner, structlog.testing.capture_logs() as logs:
        sink = ClamAV(f"unix:{scanner.socket}")
        for _ in range(2):
            outcome = await ask(sink, b"Subject: x\r\n\r\n")
            assert outcome.content.startswith(b"X-Virus-Status: Clean\r\n")
    return [entry["event"] for entry in logs].count("clamav.limits_not_reported")


async def test_a_clamd_that_hides_its_limits_is_noticed(folder: Path) -> None:
    assert await count_warnings(folder, LIMITS.replace("yes", "no")) == 1


async def test_a_clamd_with_the_lines_of_the_manual_reports_its_limits(folder: Path) -> None:
    (lines,) = [block.text for block in BLOCKS if block.text.startswith(CLAMD_CONF)]
    assert await count_warnings(folder, lines) == 0


@pytest.mark.parametrize("policy", ["tempfail", "accept", "quarantine"])
def test_a_clamd_that_is_down_stopped_or_mad_means_what_the_binding_says(folder: Path, policy: str) -> None:
    with clamd(folder / "clamd") as scanner, mesh(folder / "c", scanner.socket, policy=policy) as (cluster, keeper):
        relay = cluster.relays["relay A"]
        scanner.process.send_signal(signal.SIGSTOP)
        replies = [send(relay, b"while it is stopped")]
        scanner.process.send_signal(signal.SIGCONT)
        scanner.kill()
        replies.append(send(relay, b"while it is down"))
        scanner.socket.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as liar:
            liar.bind(str(scanner.socket))
            liar.listen()
            threading.Thread(target=lie, args=(liar,), daemon=True).start()
            replies.append(send(relay, b"while it is mad"))
            liar.shutdown(socket.SHUT_RDWR)
        level = "critical" if policy == "tempfail" else "warning"
        wait_until(lambda: f"{level} server-out" in smtpmesh(relay, "health").stdout, 30, "the finding")
        scanner.socket.unlink(missing_ok=True)
        scanner.start()
        assert send(relay, b"when it is well")[0] == 250
        if policy == "tempfail":
            assert replies == [(451, "4.3.0 local error in processing")] * 3
        else:
            assert [code for code, _ in replies] == [250] * 3
        wait_until(lambda: len(keeper.messages) >= (4 if policy == "accept" else 1), 20, "what may go on")
        held = json.loads(smtpmesh(relay, "queue", "--state", "held", "--json").stdout)["deliveries"]
        assert len(held) == (3 if policy == "quarantine" else 0)
        well = [kept for kept in keeper.messages if b"when it is well" in kept.data]
        assert len(well) == 1
        assert sum(map(len, labels(keeper))) == 1, "nothing is said of what was not scanned"
