"""A cluster whose node `relay A` has smart hosts with different faults, each with a route and a domain of its name.

A further node has the same routes, but only a dead host for them, so that its mail needs the hosts of `relay A`.
"""

import contextlib
import smtplib
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import dns.message
import dns.rcode
import dns.rrset
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.testing.faults import Faults, HangRule, HostReply
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from tests.support.processes.scene import admin_calls, wait_members
from tests.support.servers.certificates import issue
from tests.support.servers.names import SOA

PLAIN = 'host = "127.0.0.1"\ntls = "none"\n'
LOGIN = 'host = "127.0.0.1"\ntls = "starttls"\ntls_ca = "../host.crt"\nuser = "shop"\npassword_file = "password"'


class Fault(NamedTuple):
    words: str
    """A pattern for what operators are told about the host."""
    keys: str = PLAIN
    server: str = "good"
    """The stand-in to which the host's port leads. With an unknown name, nothing listens there."""


FAULTS = {
    "password": Fault(r"refuses the login: 535 5\.7\.8", LOGIN, "login"),
    "connection": Fault("Connection refused", server="none"),
    "name": Fault(r"smtp\.provider\.test.*not exist", 'host = "smtp.provider.test"\nmx_lookup = true'),
    "certificate": Fault("self.signed certificate", 'host = "127.0.0.1"\ntls = "starttls"', "login"),
    "hang": Fault("hangs at RCPT", server="silent"),
    "account": Fault("Sending paused for this account", server="paused"),
    "quota": Fault("quota of 1/day is used up", PLAIN + 'limits = ["1/day"]'),
    "rate": Fault("configured rate is 1/minute", PLAIN + 'limits = ["1/minute"]'),
    "drain": Fault("is drained"),
}
SERVERS = {
    "good": Faults(),
    "login": Faults(replies=(HostReply("535 5.7.8 Authentication credentials invalid", "auth"),)),
    "silent": Faults(hangs=(HangRule(at="rcpt"),)),
    "paused": Faults(replies=(HostReply("554 Message rejected: Sending paused for this account.", "dot"),)),
}


@contextlib.contextmanager
def open_cluster(folder: Path, faults: Mapping[str, str], relays: Sequence[str]) -> Iterator[Cluster]:
    """Run the cluster. `faults` has a key of `FAULTS` for each host's name. The route `default` works."""
    with _deny_names() as resolver, Cluster(folder, relays=relays, hosts=[HostPlan("Z")]) as cluster:
        pair = issue("smtp.provider.test", addresses=("127.0.0.1",))
        certificate = pair.write(folder / "host.pem")
        (folder / "host.crt").write_bytes(pair.pem)
        for name in SERVERS.keys() & {FAULTS[fault].server for fault in faults.values()}:
            cluster.add_host(name, [f"--certificate={certificate}"]).set_faults(SERVERS[name])
        for name, relay in cluster.relays.items():
            (relay.folder / "password").touch(mode=0o600)
            (relay.folder / "password").write_text("wrong")
            sections = _list_sections(cluster, faults, has_hosts=name == "relay A")
            text = relay.config.read_text().replace("[admin]", '[admin]\npeers = "read"')
            relay.config.write_text("\n".join([text, *sections, f'[dns]\nservers = ["{resolver}"]']))
        cluster.start()
        with contextlib.closing(admin_calls(cluster)) as calls:
            wait_members(cluster, calls)
        for name in [name for name, fault in faults.items() if fault == "drain"]:
            run(cluster, "relay A", "host", "drain", name, "--local")
        try:
            yield cluster
        finally:
            if "silent" in cluster.hosts:  # a node would wait for its attempts there
                cluster.hosts["silent"].set_faults(Faults())


def run(cluster: Cluster, relay: str, *words: str) -> str:
    """Return what a command prints at a node."""
    result = CliRunner().invoke(cli, [*words, "--config", str(cluster.relays[relay].config)], catch_exceptions=False)
    assert result.exit_code != 2, result.output
    return result.output


def send(cluster: Cluster, relay: str, recipient: str) -> None:
    """Submit a message whose Message-ID is its recipient's address after `id.`."""
    with smtplib.SMTP(*cluster.relays[relay].smtp, "client.example.org", timeout=60) as client:
        client.sendmail("shop@example.org", [recipient], f"Message-ID: <id.{recipient}>\r\n\r\nHello.\r\n")


def _list_sections(cluster: Cluster, faults: Mapping[str, str], *, has_hosts: bool) -> Iterator[str]:
    closed_port = cluster.take_port()
    hosts = faults if has_hosts else {"dead": "connection"}
    for name, fault in hosts.items():
        server = cluster.hosts.get(FAULTS[fault].server)
        yield f'[[smart_host]]\nname = "{name}"\nport = {server.port if server else closed_port}\n{FAULTS[fault].keys}'
    for name in faults:
        yield f'[[route]]\nname = "to-{name}"\ndomains = ["{name}.example"]\nvia = ["{name if has_hosts else "dead"}"]'


@contextlib.contextmanager
def _deny_names() -> Iterator[str]:
    """Run a name server according to which no name exists, and yield its address. An empty datagram ends it."""

    def serve() -> None:
        while True:
            query, client = server.recvfrom(4096)
            if not query:
                return
            response = dns.message.make_response(dns.message.from_wire(query), recursion_available=True)
            response.set_rcode(dns.rcode.NXDOMAIN)
            response.authority.append(dns.rrset.from_text("test.", 60, "IN", "SOA", SOA))
            server.sendto(response.to_wire(), client)

    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"127.0.0.1:{server.getsockname()[1]}"
        finally:
            server.sendto(b"", server.getsockname())
            thread.join()
