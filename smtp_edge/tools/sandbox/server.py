"""The process of `smtpmesh sandbox`, which holds a cluster until it is stopped.

It passes each SMTP connection on to the first running node, as a load balancer would, unless the port is for one node.
So its shared addresses outlast a killed node, and the nodes stay on loopback wherever the sandbox listens. The cluster
ends with this process, even a killed one.
"""

import asyncio
import contextlib
import json
import secrets
import signal
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from aiohttp import web
from yarl import URL

from smtp_edge.admin.client.answers import Entry
from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.testing import ClusterError, Node, SmtpCluster
from smtp_edge.testing.fixture.launcher import Launcher
from smtp_edge.testing.fixture.values import Request
from smtp_edge.tools.sandbox.calls import Calls
from smtp_edge.tools.sandbox.control import FIRST_NAME, encode, is_own_user
from smtp_edge.tools.sandbox.descriptions import format_listener, format_mail, format_node
from smtp_edge.tools.sandbox.http_calls import PATH, SandboxGate, answer_request
from smtp_edge.tools.sandbox.inbox import answer_inbox
from smtp_edge.tools.sandbox.ports import USUAL_ADDRESS, Ports, get_address
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import build_application

POLL_S = 0.1
"""The pause between two looks for new mail."""
CHUNK_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Options:
    """How a sandbox is reached, and how it prints."""

    name: str
    token: str
    """The secret in the console's address. If empty, a random one."""
    accept_doubts: bool
    as_json: bool
    program: str
    """The words with which a shell runs smtpmesh."""
    echo: Callable[[str], None]


def run_sandbox(request: Request, options: Options, ports: Ports, control: socket.socket) -> None:
    """Run a sandbox until SIGINT or SIGTERM. Raises ExplainedError."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.closing(Launcher()) as launcher, contextlib.suppress(KeyboardInterrupt):
        try:
            cluster = SmtpCluster(launcher, request)
            ports.complete_listeners(cluster.listener_terms, cluster.nodes)
            asyncio.run(Sandbox(cluster, ports, options, request).serve(control))
        except ClusterError as error:
            raise ExplainedError(str(error)) from None


class Sandbox:
    """Serves SMTP, the console and the subcommands for a cluster that has started."""

    def __init__(self, cluster: SmtpCluster, ports: Ports, options: Options, request: Request) -> None:
        self._cluster = cluster
        self._request = request
        self._ports = ports
        self._options = options
        self._token = options.token or secrets.token_urlsafe(16)
        self._calls = Calls(cluster, self._describe_addresses, self._show_fault, accept_doubts=options.accept_doubts)

    def _describe_addresses(self, url: URL | None) -> dict[str, Any]:
        """Return the addresses for a caller who has reached the sandbox at `url`, or else is on this machine."""
        ports = self._ports
        console = url.origin() if url else f"http://{get_address(ports.console).dialled_locally()}"
        terms = self._cluster.listener_terms
        return {
            "name": self._options.name,
            **_describe_port(ports.general, url),
            "listeners": {name: _describe_port(ports.listeners[name], url) | asdict(terms[name]) for name in terms},
            "console": f"{console}/?token={self._token}",
            "control": f"{console}/{self._token}/sandbox",
            "nodes": [self._describe_node(node, url) for node in self._cluster.nodes.values()],
        }

    def _describe_node(self, node: Node, url: URL | None) -> dict[str, Any]:
        listeners = {}
        for name, address in node.listeners.items():
            port = self._ports.of_nodes.get((node.name, name))
            listeners[name] = _describe_port(port, url) if port else address._asdict()
        return {"name": node.name, "is_running": node.is_running, "config": str(node.config), "listeners": listeners}

    async def serve(self, control: socket.socket) -> None:
        """Serve until SIGINT or SIGTERM. Raises ClusterError."""
        ended = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, ended.set)
        self._show(self._calls.describe(), "\n".join(self._build_welcome()))
        async with contextlib.AsyncExitStack() as servers:
            await self._start_console(servers)
            shared = {("", name): port for name, port in {"": self._ports.general, **self._ports.listeners}.items()}
            for (node, name), port in (shared | self._ports.of_nodes).items():
                servers.callback((await asyncio.start_server(partial(self._pass_on, node, name), sock=port)).close)
            servers.callback((await asyncio.start_unix_server(self._answer, sock=control)).close)
            while not ended.is_set():
                await asyncio.sleep(POLL_S)
                self._show_new_mail()

    async def _start_console(self, servers: contextlib.AsyncExitStack) -> None:
        entries = [Entry(f"unix:{node.config.with_name('admin.sock')}") for node in self._cluster.nodes.values()]
        live = LivePage(Nodes(servers.enter_context(Cluster(entries, None))), is_sandbox=True)
        handlers = {PATH: partial(answer_request, self._calls), "inbox": partial(answer_inbox, self._cluster)}
        application = build_application(live, SandboxGate(self._token, self._request.hosts), handlers)
        # A wait ends with its client, or it would use up a later message.
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0, handler_cancellation=True)
        await runner.setup()
        servers.push_async_callback(runner.cleanup)
        await web.SockSite(runner, self._ports.console).start()

    async def _pass_on(
        self, node: str, listener: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect a client to a listener of a node. Empty names mean the first running node and first listener."""
        with _serving(writer):
            try:
                address = self._cluster.node(node).listener(listener or next(iter(self._ports.listeners), ""))
                node_reader, node_writer = await asyncio.open_connection(*address)
            except ClusterError, OSError:
                writer.write(b"421 4.3.2 No node of the sandbox accepts mail at this port\r\n")
                return
            # A script that only waits for the port to open sends nothing, and so does not count as a client.
            on_data = None if listener else self._calls.record_general_client
            with contextlib.closing(node_writer):
                await asyncio.gather(_copy(reader, node_writer, on_data), _copy(node_reader, writer))

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a subcommand. If that ends first, so does its wait, which would otherwise use up a later message."""
        with _serving(writer), contextlib.suppress(ValueError):
            if not is_own_user(writer.get_extra_info("socket")):
                return
            answer = asyncio.create_task(self._calls.answer(**json.loads(await reader.readline())))
            end = asyncio.create_task(reader.read(1))
            await _await_either(answer, end)
            end.cancel()
            answer.cancel()
            writer.write(encode(await answer))
            await writer.drain()

    # -- output --------------------------------------------------------------------------------------------------------

    def _show(self, values: dict[str, Any], text: str) -> None:
        self._options.echo(json.dumps(values) if self._options.as_json else text)

    def _show_fault(self, text: str) -> None:
        self._show_new_mail()
        self._show({"done": text}, f"{time.strftime('%X')}  {text}")

    def _show_new_mail(self) -> None:
        for mail in self._calls.read_new_mail():
            self._show(mail, f"{time.strftime('%X')}  {format_mail(mail)}")

    def _build_welcome(self) -> Iterator[str]:
        cluster = self._cluster
        addresses = self._describe_addresses(None)
        moved = f" (port {USUAL_ADDRESS.port} is in use)" if self._ports.is_moved else ""
        sinks = ", ".join(self._request.sinks)
        reach = f"but these sinks can reach real servers: {sinks}" if sinks else "so no mail leaves this machine"
        yield f"The sandbox is ready. Its providers are stand-ins, {reach}.\n"
        yield f"  SMTP       {get_address(self._ports.general)}{moved}"
        yield from (f"  listener   {format_listener(*item)}" for item in addresses["listeners"].items())
        if any(terms.tls != "none" for terms in cluster.listener_terms.values()):
            yield f"  for TLS    trust {cluster.ca_file}"
        yield f"  console    {addresses['console']}"
        yield f"  control    {addresses['control']}"
        yield from (f"  node       {format_node(node)}" for node in addresses["nodes"])
        yield f"  providers  {', '.join(cluster.providers)} (for direct delivery)"
        yield from (f"  left out   {text}" for text in cluster.left_out)
        yield from (f"  warning    {text}" for text in cluster.doubts)
        if cluster.bypassed:
            yield f"  warning    {self._calls.describe_bypass()}"
        command = f"{self._options.program} sandbox"
        name = "" if self._options.name == FIRST_NAME else f" --name {self._options.name}"
        provider = self._find_first_provider()
        tries = {
            "send ann@example.org": "see which provider takes it",
            f"kill {provider}": "break a provider",
            "send bob@example.org": "see the failover",
        }
        yield "\nUse the buttons in the console, or try these in another terminal:\n"
        width = max(map(len, tries)) + len(name)
        yield from (f"  {command} {words + name:<{width}}  # {purpose}" for words, purpose in tries.items())
        yield f"\n`{command} --help` has more, such as `hang`, `block`, `reset` and `routes`."
        yield "Each message appears below. Ctrl-C ends the sandbox, and deletes its mail.\n"

    def _find_first_provider(self) -> str:
        """Return the provider that would take the suggested test message."""
        answer = self._cluster.node().run("explain", "ann@example.org", "--json")
        hops = json.loads(answer.stdout or "{}").get("route", {}).get("next_hops", ())
        names = (hop["label"] if hop["hop"].startswith("host:") else "mx" for hop in hops if hop["verdict"] == "chosen")
        return next(names, next(iter(self._cluster.providers)))


def _describe_port(port: socket.socket, url: URL | None) -> dict[str, Any]:
    """Return the address of a port, with the host of the caller's `url` in place of a wildcard."""
    address = get_address(port)
    if address.is_wildcard and url and url.host != "localhost":  # which a client may take for ::1
        return {"host": url.host, "port": address.port}
    return {"host": address.dialled_locally().host, "port": address.port}


@contextlib.contextmanager
def _serving(writer: asyncio.StreamWriter) -> Iterator[None]:
    """Close a connection at the end. asyncio would print a traceback for a handler that is cancelled."""
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
        yield


async def _await_either(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_data: Callable[[], None] | None = None
) -> None:
    while chunk := await reader.read(CHUNK_BYTES):
        if on_data:
            on_data()
        writer.write(chunk)
        await writer.drain()
    writer.write_eof()
