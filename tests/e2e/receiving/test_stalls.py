"""Neither strangers at any port nor a log that nobody reads can stop a real node, and a node that stalls says so."""

import contextlib
import os
import smtplib
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.dovecot import listens
from tests.support.processes.one_relay import one_relay, send, wait_kept
from tests.support.processes.scene import admin_calls, wait_until

CLIENTS = 150
ENDLESS_LINE = b"x" * 1_000_000
GROWTH_BYTES_MAX = 100 * 2**20
"""The cap on the memory that the clients of one port may cost. They send more than that."""
PROCESSOR_S_MAX = 20
"""The cap on the processor time that they may cost, which is many times the usual."""
LIMIT_S = 60


def read_use(pid: int) -> tuple[int, float]:
    """Return the most memory that a process has had, and its processor time."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return int(status["VmHWM"].split()[0]) * 1024, sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def flood(pid: int, port: int, *, with_tls: bool = False) -> Iterator[None]:
    """Let many clients send a line without an end. They stay for the block, and then the caps are checked."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    memory_bytes, processor_s = read_use(pid)
    with contextlib.ExitStack() as clients:
        for _ in range(CLIENTS):
            with contextlib.suppress(OSError):  # the server may refuse, hang up or stop reading
                client = clients.enter_context(socket.create_connection(("127.0.0.1", port), LIMIT_S))
                if with_tls:
                    client = clients.enter_context(context.wrap_socket(client))
                client.settimeout(0.02)
                client.sendall(ENDLESS_LINE)
        yield
    memory_after_bytes, processor_after_s = read_use(pid)
    assert memory_after_bytes - memory_bytes < GROWTH_BYTES_MAX, port
    assert processor_after_s - processor_s < PROCESSOR_S_MAX, port


def test_endless_lines_at_each_port_of_a_node_stay_within_the_caps(folder: Path) -> None:
    http, metrics = find_port(set()), find_port(set())
    settings = (
        f'[[listener]]\nname = "web"\nprotocol = "http"\nlisten = "127.0.0.1:{http}"\n'
        f'allow_networks = ["127.0.0.1/32"]\n[metrics]\nlisten = "127.0.0.1:{metrics}"\n'
    )
    with one_relay(folder, settings) as (relay, keeper):
        pid = relay.server.process.pid
        for port in (http, metrics, relay.ports["mesh"], relay.ports["gossip"]):
            with flood(pid, port):
                assert send(relay, b"Subject: hello\r\n\r\n")[0] == 250
        for port in (relay.ports["mesh"], relay.ports["gossip"]):
            with flood(pid, port, with_tls=True):
                assert send(relay, b"Subject: hello\r\n\r\n")[0] == 250
        with flood(pid, relay.ports["smtp"]):
            wait_kept(keeper, 6)
        assert send(relay, b"Subject: hello\r\n\r\n")[0] == 250


def test_endless_lines_at_the_port_of_the_authority_stay_within_the_caps(folder: Path) -> None:
    port = find_port(set())
    command = [sys.executable, "-m", "smtp_edge.cli"]
    subprocess.run([*command, "init", folder / "node"], check=True, capture_output=True)
    words = ["authority", "--from", folder / "node", "--listen", f"127.0.0.1:{port}"]
    with subprocess.Popen([*command, *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as authority:
        try:
            wait_until(lambda: listens(port), LIMIT_S, "the authority listens")
            with flood(authority.pid, port, with_tls=True):
                assert authority.poll() is None
        finally:
            authority.kill()


def test_mail_goes_on_while_nobody_reads_the_log(folder: Path) -> None:
    metrics = find_port(set())
    start = (
        "import smtp_edge.base.monitoring.log_stream as it; it.BUFFER_BYTES_MAX = 20_000; import smtp_edge.cli as it"
    )
    cluster = Cluster(folder, relays=("A",), hosts=(), external={"k": find_port(set())})
    (relay,) = cluster.relays.values()
    relay.config.write_text(f'{relay.config.read_text()}\n[metrics]\nlisten = "127.0.0.1:{metrics}"\n')
    command = [sys.executable, "-c", f"{start}; it.main()", "run", "--config", relay.config]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as node:
        try:
            wait_until(lambda: listens(metrics) and listens(relay.ports["smtp"]), LIMIT_S, "the node listens")
            with smtplib.SMTP(*relay.smtp, timeout=LIMIT_S) as client:
                for _ in range(600):
                    client.sendmail("ann@demo.test", ["bob@demo.test"], b"Subject: hello\r\n\r\n")
            with urllib.request.urlopen(f"http://127.0.0.1:{metrics}/metrics", timeout=LIMIT_S) as response:
                page = response.read().decode()
            assert float(page.partition("\nsmtpmesh_log_lines_dropped_total ")[2].split()[0]) > 0
            assert 'cause="log-dropped"' in page
            node.terminate()
            assert node.wait(LIMIT_S) == 0
        finally:
            node.kill()


def test_health_is_critical_while_a_client_waits_for_a_sink_that_hangs(folder: Path) -> None:
    start = "import smtp_edge.control.health.judge as it; it.REPLY_OVERDUE_S = 1; import smtp_edge.cli as it"
    gate = folder / "gate"
    script = f"cat > /dev/null; while [ ! -e {gate} ]; do sleep 0.1; done"
    sink = f'[[sink]]\nuse = "exec"\ntimeout = "{LIMIT_S}s"\nwith = {{ command = ["/bin/sh", "-c", "{script}"] }}\n'
    cluster = Cluster(folder, relays=("A",), hosts=(), external={"k": find_port(set())}, settings=sink)
    (relay,) = cluster.relays.values()
    calls = admin_calls(cluster)

    def list_levels() -> list[str]:
        return [it.level for it in calls.call(relay.name, "GetStatus").findings if it.cause == "replies-overdue"]

    command = [sys.executable, "-c", f"{start}; it.main()", "run", "--config", relay.config]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as node:
        try:
            wait_until(lambda: listens(relay.ports["smtp"]) and calls.call(relay.name, "GetStatus"), LIMIT_S, "a start")
            with smtplib.SMTP(*relay.smtp, timeout=LIMIT_S) as client:
                client.ehlo()
                client.mail("ann@demo.test")
                client.rcpt("bob@demo.test")
                client.docmd("DATA")
                client.send(b"Subject: hello\r\n\r\n.\r\n")
                wait_until(list_levels, LIMIT_S, "the finding")
                assert list_levels() == ["critical"]
                gate.touch()
                assert client.getreply()[0] == 250
                wait_until(lambda: not list_levels(), LIMIT_S, "the end of the finding")
        finally:
            gate.touch()
            node.kill()
