"""Real nodes with default settings, and Postfix, before the providers of some lanes. Call `ground.enter` first."""

import asyncio
import contextlib
import itertools
import json
import random
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.bench.lab.gray.lane import Lane
from tests.bench.lab.gray.provider import FILTER, HEALTHY, PORT, Provider, nft
from tests.bench.lab.relays import postfix
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.own import environment
from tests.bench.lab.relays.process import Relay, write_pem
from tests.support.servers.certificates import server_context
from tests.support.servers.names import Server, Table

PROGRAM = str(Path(sys.executable).with_name("smtpmesh"))
POSTFIX_PORT = 2525
"""The nodes listen on the ports that follow."""
MESH_PORT = 7200
FIRST_GROUP = 61001
"""The group id of the first node. Each node has its own, by which the packet filter tells their packets apart."""
START_S = 90.0
NODE = """\
node = {{ name = "mx{number}", hostname = "mx{number}.example.org" }}
log = {{ format = "json" }}
cluster = {{ ca = "ca.crt", certificate = "node.crt", key = "node.key" }}
dns = {{ servers = ["127.0.0.1"] }}
gossip = {{ listen = "127.0.1.{number}:7100", join = {join} }}
mesh = {{ listen = "127.0.1.{number}:{mesh_port}" }}
listener = [{{ name = "smtp", listen = "127.0.0.1:{port}", allow_networks = ["127.0.0.0/8"] }}]
"""
LOGIN = f'port = {PORT}\ntls = "encrypted"\nuser = "relay"\npassword_file = "../password"'
POSTFIX = {
    "smtpd_peername_lookup": "no",
    "default_process_limit": "500",
    "smtp_tls_security_level": "encrypt",
    "smtp_sasl_auth_enable": "yes",
    "smtp_sasl_password_maps": "static:relay:example",
    "smtp_sasl_security_options": "noanonymous",
}
IMPATIENT = {
    f"smtp_{step}_timeout": "3s" for step in ("connect", "helo", "starttls", "mail", "rcpt", "rset", "data_init")
}


@dataclass(frozen=True)
class Node:
    """A running node, and the address at which its peers reach it."""

    relay: Relay
    address: str


class Site:
    """Starts providers and relays, which `stack` stops."""

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack, seed: int) -> None:
        self.folder = folder
        self.seed = seed
        self.names = Table({})
        self._stack = stack
        self._tls = server_context(write_pem(folder / "provider.pem"))
        self._addresses = (f"127.1.{number // 250}.{number % 250 + 1}" for number in itertools.count())

    async def add_lane(self, name: str, second_keys: str = "", *, address_count: int = 1, inner: bool = False) -> Lane:
        """Start the two providers of a new lane."""
        lane = Lane(name, random.Random(self.seed), second_keys, inner)
        for host in (f"{name}-a", f"{name}-b"):
            addresses = list(itertools.islice(self._addresses, address_count))
            provider = Provider(
                host, addresses, self.names, self._tls, random.Random(f"{host}{self.seed}"), lane.record
            )
            await provider.behave(HEALTHY)
            self._stack.callback((await asyncio.start_server(provider.serve, addresses, PORT)).close)
            lane.providers.append(provider)
        return lane

    async def start_nodes(self, count: int, lanes: Sequence[Lane], more: str = "", preload: str = "") -> list[Node]:
        """Start a cluster with a route for each lane. `more` has further sections, and `preload` names a library."""
        nodes = []
        for number in range(1, count + 1):
            sections = "".join(_build_route(lane, elsewhere=lane.inner and number == 1) for lane in lanes) + more
            contender = Contender(f"mx{number}", lambda: "", partial(_prepare_node, number, sections, preload))
            nodes.append(Node(await self._start(contender, POSTFIX_PORT + number), f"127.0.1.{number}"))
        await asyncio.sleep(2)  # for the members to meet
        return nodes

    async def start_postfix(self, lanes: Sequence[Lane], *, tuned: bool) -> None:
        """Start a Postfix that tries the providers of each lane in order. If `tuned`, it waits 3 s before the dot."""
        transport = self.folder / "transport"
        hops = {lane.name: ",".join(f"[{host.name}.test]:{PORT}" for host in lane.providers) for lane in lanes}
        transport.write_text("".join(f"{name}.example smtp:{hosts}\n" for name, hosts in hops.items()))
        more = {**POSTFIX, "transport_maps": f"texthash:{transport}", **(IMPATIENT if tuned else {})}
        await self._start(Contender("postfix", postfix.missing, partial(postfix.prepare, more=more)), POSTFIX_PORT)

    async def _start(self, contender: Contender, port: int) -> Relay:
        if missing := contender.missing():
            raise RelayError(missing)
        relay = await asyncio.to_thread(Relay, contender, self.folder / contender.name, port=port, start_s=START_S)
        self._stack.push_async_callback(asyncio.to_thread, relay.stop)
        await asyncio.to_thread(relay.start)
        return relay


@contextlib.asynccontextmanager
async def open_site(seed: int, keep: Path | None) -> AsyncIterator[Site]:
    """Set up the packet filter and the name server. The files are deleted at the end, unless they are in `keep`."""
    async with contextlib.AsyncExitStack() as stack:
        folder = _prepare_folder(keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sm-gray-"))))
        await nft(FILTER)
        site = Site(folder, stack, seed)
        dns, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: Server(site.names), ("127.0.0.1", 53)
        )
        stack.callback(dns.close)
        yield site


def _prepare_folder(folder: Path) -> Path:
    """Write the files that all relays share, and point the resolver of this mount namespace at loopback."""
    folder.mkdir(parents=True, exist_ok=True)
    folder.chmod(0o755)  # Postfix changes users
    (folder / "password").touch(0o600)
    (folder / "password").write_text("an-example-and-nothing-more-0123456789\n")
    (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    subprocess.run(["mount", "--bind", folder / "resolv.conf", "/etc/resolv.conf"], check=True)
    return folder.resolve()


def _prepare_node(number: int, sections: str, preload: str, place: Place) -> list[str]:
    """Write the files of a node, and return its command."""
    joins = ["--from", place.folder.with_name("mx1")] if number > 1 else []
    subprocess.run([PROGRAM, "init", place.folder, *joins], check=True, stdout=subprocess.DEVNULL, env=environment())
    join = json.dumps(["127.0.1.1:7100"] if joins else [])
    configuration = place.folder / "node.toml"
    configuration.write_text(NODE.format(number=number, join=join, mesh_port=MESH_PORT, port=place.port) + sections)
    group = ["setpriv", f"--regid={FIRST_GROUP + number - 1}", "--keep-groups"]
    return [*group, "env", f"LD_PRELOAD={preload}", PROGRAM, "run", "--config", str(configuration)]


def _build_route(lane: Lane, *, elsewhere: bool) -> str:
    text = ""
    for provider, more in zip(lane.providers, ("", lane.second_keys), strict=True):
        keys = "elsewhere = true" if elsewhere else f'host = "{provider.name}.test"\n{LOGIN}\n{more}'
        text += f'[[smart_host]]\nname = "{provider.name}"\n{keys}\n'
    via = json.dumps([provider.name for provider in lane.providers])
    return f'{text}[[route]]\nname = "{lane.name}"\ndomains = ["{lane.name}.example"]\nvia = {via}\n'
