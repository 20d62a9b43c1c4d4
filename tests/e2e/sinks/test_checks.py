"""Restrictions and SRS with the programs that Postfix users have, and forwarding in a running node."""

import asyncio
import contextlib
import grp
import os
import pwd
import smtplib
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote, unquote

import pytest

from smtp_edge.features.builtin_sinks.restrictions.sink import Restrictions
from smtp_edge.features.builtin_sinks.srs import Scheme
from smtp_edge.sinks.testing import CLIENT, ask
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.conftest import find_command
from tests.support.processes.scene import wait_until
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

SECRET, MAIL = "0123456789abcdefghijklmn", b"Subject: x\r\n\r\nhello\r\n"
FORWARDER = """
[[sink]]
use = "srs"
with = {{ domain = "demo.test", secret_file = "{folder}/secret" }}
[[sink]]
use = "aliases"
rule = "rcpt to=ann@demo.test"
with = {{ path = "{folder}/aliases" }}
"""


@contextlib.contextmanager
def serving(port: int, *command: str) -> Iterator[None]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([find_command(command[0]), *command[1:]]) as process:
        try:
            wait_until(listens, 30, f"{command[0]} listens")
            yield
        finally:
            process.kill()  # postgrey misses a SIGTERM that arrives just after a request


@pytest.mark.peer("postgrey")
def test_postgrey_defers_and_later_accepts(folder: Path) -> None:
    port, replies = find_port(set()), []
    account = [f"--user={pwd.getpwuid(os.getuid()).pw_name}", f"--group={grp.getgrgid(os.getgid()).gr_name}"]
    lists = ["--whitelist-clients=/dev/null", "--whitelist-recipients=/dev/null"]
    sink = Restrictions(recipient=[f"check_policy_service inet:127.0.0.1:{port}"])

    def is_accepted() -> bool:
        replies.append(asyncio.run(ask(sink, MAIL, client=replace(CLIENT, name="client.example.net"))))
        return not replies[-1].reply

    with serving(port, "postgrey", f"--inet=127.0.0.1:{port}", f"--dbdir={folder}", "--delay=1", *account, *lists):
        wait_until(is_accepted, 30, "the end of greylisting")
    assert replies[0].reply.startswith("450 4.7.1 Recipient address rejected: Greylisted")
    assert replies[-1].content.startswith(b"X-Greylist: delayed")
    assert asyncio.run(ask(sink, MAIL, client=replace(CLIENT, name="client.example.net"))).reply.startswith("451 4.3.5")


@pytest.mark.peer("postsrsd")
@pytest.mark.parametrize("separator", "=+")
def test_postsrsd_and_the_sink_decode_each_other(folder: Path, separator: str) -> None:
    def look_up(port: int, address: str) -> str:
        with socket.create_connection(("127.0.0.1", port), 30) as connection:
            connection.sendall(f"get {quote(address)}\n".encode())
            code, _, value = connection.makefile().readline().strip().partition(" ")
        assert code == "200", value
        return unquote(value)

    (folder / "secret").write_text(f"{SECRET}\n")
    taken = set[int]()
    forward, reverse, scheme = find_port(taken), find_port(taken), Scheme("fwd.test", (SECRET.encode(),))
    first = "SRS0=abcd=AB=example.net=ann@first.test"
    plain = ("ann@example.net", "Ann.B+x@Example.NET", "a=b=c@example.net", "jörg@example.net", first)
    returns = {
        **{address: address for address in plain},
        "SRS1=efgh=first.test==abcd=AB=example.net=ann@two.test": first,
    }
    options = ["-4", f"-s{folder}/secret", "-dfwd.test", f"-f{forward}", f"-r{reverse}", f"-a{separator}"]
    with serving(reverse, "postsrsd", *options):
        day = int(time.time() // 86400)
        for sender, returned in returns.items():
            assert scheme.reverse(look_up(forward, sender), day) == returned
            assert look_up(reverse, scheme.forward(sender, day)) == returned


async def test_a_bounce_of_forwarded_mail_returns_without_the_target(folder: Path) -> None:
    (folder / "secret").write_text(SECRET)
    (folder / "aliases").write_text("ann@demo.test: private@hidden.test\n")
    script = Script(rcpt=lambda line: "550 5.1.1 <private@hidden.test> is unknown" if "private" in line else "250 ok")

    def forward(port: int) -> None:
        with Cluster(
            folder / "c", relays=("A",), hosts=(), external={"k": port}, settings=FORWARDER.format(folder=folder)
        ) as cluster:
            cluster.start()
            with smtplib.SMTP(*cluster.relays["relay A"].smtp, "client.test", timeout=60) as client:
                client.sendmail("sue@sender.test", "ann@demo.test", MAIL)
                with pytest.raises(smtplib.SMTPRecipientsRefused, match="invalid or has expired"):
                    client.sendmail("", "SRS0=abcd=AB=sender.test=sue@demo.test", MAIL)
            wait_until(lambda: server.seen.bodies, 30, "the bounce")

    async with smtp_server(script) as server:
        await asyncio.to_thread(forward, server.port)
    assert server.seen.said("MAIL")[0].startswith("MAIL FROM:<SRS0=")
    assert server.seen.said("RCPT")[-1].startswith("RCPT TO:<sue@sender.test>")
    (bounce,) = server.seen.bodies
    assert b"Final-Recipient: rfc822; ann@demo.test" in bounce
    assert b"private" not in bounce
    assert b"hidden" not in bounce
