"""The process of `smtpmesh sandbox`, which holds a cluster until it is stopped.

It passes each SMTP connection on to the first running node, as a load balancer would. So its address outlasts a killed
node, and the nodes stay on loopback wherever the sandbox listens. The cluster ends with this process, even a killed
one.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import signal
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from smtp_edge.admin.client.answers import Entry
from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.testing import ClusterError, SmtpCluster
from smtp_edge.testing.fixture.launcher import Launcher
from smtp_edge.testing.fixture.values import Request
from smtp_edge.tools.sandbox.calls import Calls, describe_mail, format_mail
from smtp_edge.tools.sandbox.control import FIRST_NAME, claim_name, encode, is_own_user
from smtp_edge.tools.web.access import TokenGate
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import serve_console

USUAL_ADDRESS = Endpoint("127.0.0.1", 2525)
POLL_S = 0.1
"""The pause between two looks for new mail."""
CHUNK_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Options:
    """How a sandbox is reached, and how it prints."""

    name: str
    """If empty, the first free number."""
    listen: Endpoint | None
    """If None, `USUAL_ADDRESS`, or any free port while that is in use."""
    console_port: int
    as_json: bool
    program: str
    """The words with which a shell runs smtpmesh."""
    echo: Callable[[str], None]


def run_sandbox(request: Request, options: Options) -> None:
    """Run a sandbox until SIGINT or SIGTERM. Raises ExplainedError."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    name, control = claim_name(options.name)
    with control, _listen(options.listen) as smtp, contextlib.closing(Launcher()) as launcher:
        try:
            with contextlib.suppress(KeyboardInterrupt, asyncio.CancelledError):
                asyncio.run(Sandbox(SmtpCluster(launcher, request), name, options).serve(smtp, control))
        except ClusterError as error:
            raise ExplainedError(str(error)) from None


def _listen(wanted: Endpoint | None) -> socket.socket:
    if wanted is None:
        with contextlib.suppress(ExplainedError):
            return _listen(USUAL_ADDRESS)
        return _listen(USUAL_ADDRESS.with_port(0))
    family = socket.AF_INET6 if ":" in wanted.host else socket.AF_INET
    try:
        return socket.create_server((wanted.host, wanted.port), family=family)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise ExplainedError(f"cannot listen on {wanted}: {reason}; choose another address with --listen") from None


class Sandbox:
    """Serves SMTP, the console and the subcommands for a cluster that has started."""

    def __init__(self, cluster: SmtpCluster, name: str, options: Options) -> None:
        self._cluster = cluster
        self._name = name
        self._options = options
        self._addresses: dict[str, Any] = {"name": name}
        self._calls = Calls(cluster, self._addresses, self._show_fault)
        self._shown_count = 0

    async def serve(self, smtp: socket.socket, control: socket.socket) -> None:
        """Serve until a signal cancels this call. Raises ClusterError or ExplainedError."""
        loop = asyncio.get_running_loop()
        address = Endpoint(*smtp.getsockname()[:2])
        # The console admits only browsers that call it by a loopback name, as they do a container's published port.
        listen = (address if address.is_wildcard else USUAL_ADDRESS).with_port(self._options.console_port)
        token = secrets.token_urlsafe(16)
        port: asyncio.Future[int] = loop.create_future()
        entries = [Entry(f"unix:{node.config.with_name('admin.sock')}") for node in self._cluster.nodes.values()]
        with Cluster(entries, None) as nodes, contextlib.ExitStack() as servers:
            gate = TokenGate(token, read_only=False)
            console = asyncio.create_task(serve_console(LivePage(Nodes(nodes)), gate, listen, port.set_result))
            for number in (signal.SIGINT, signal.SIGTERM):
                loop.add_signal_handler(number, console.cancel)
            await _await_either(console, port)
            if port.done():
                link = f"http://{listen.dialled_locally().with_port(port.result())}/?token={token}"
                self._addresses.update(host=address.host, port=address.port, console=link)
                self._show(self._calls.describe(), "\n".join(self._build_welcome(address, link)))
                servers.callback((await asyncio.start_server(self._pass_on, sock=smtp)).close)
                servers.callback((await asyncio.start_unix_server(self._answer, sock=control)).close)
            while not console.done():
                self._show_new_mail()
                await asyncio.wait([console], timeout=POLL_S)
            await console

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Connect a client to the first running node."""
        with _serving(writer):
            try:
                node_reader, node_writer = await asyncio.open_connection(*self._cluster.address)
            except (ClusterError, OSError):
                writer.write(b"421 4.3.2 No node of the sandbox accepts mail\r\n")
                return
            with contextlib.closing(node_writer):
                await asyncio.gather(_copy(reader, node_writer), _copy(node_reader, writer))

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
        for mail in map(describe_mail, self._cluster.mail[self._shown_count :]):
            self._shown_count += 1
            self._show(mail, f"{time.strftime('%X')}  {format_mail(mail)}")

    def _build_welcome(self, address: Endpoint, link: str) -> Iterator[str]:
        cluster = self._cluster
        is_moved = self._options.listen is None and address != USUAL_ADDRESS
        yield "The sandbox is ready. Its providers are stand-ins, so no mail leaves this machine.\n"
        yield f"  SMTP       {address}" + (f" (port {USUAL_ADDRESS.port} is in use)" if is_moved else "")
        if cluster.send_options:
            yield f"  login      any user and password; for TLS, trust {cluster.ca_file}"
        yield f"  console    {link}"
        yield f"  nodes      {', '.join(cluster.nodes)}"
        yield f"  providers  {', '.join(cluster.providers)} (for direct delivery)"
        yield from (f"  left out   {text}" for text in cluster.left_out)
        yield from (f"  warning    {text}" for text in cluster.doubts)
        command = f"{self._options.program} sandbox"
        name = "" if self._name == FIRST_NAME else f" --name {self._name}"
        provider = self._find_first_provider()
        tries = {
            "send ann@example.org": "see which provider takes it",
            f"kill {provider}": "break a provider",
            "send bob@example.org": "see the failover",
        }
        yield "\nOpen the console, and try these in another terminal:\n"
        width = max(map(len, tries)) + len(name)
        yield from (f"  {command} {words + name:<{width}}  # {purpose}" for words, purpose in tries.items())
        yield f"\n`{command} --help` has more, such as `hang`, `recover` and `routes`."
        yield "Each message appears below. Ctrl-C ends the sandbox, and deletes its mail.\n"

    def _find_first_provider(self) -> str:
        """Return the provider that would take the suggested test message."""
        answer = self._cluster.node().run("explain", "ann@example.org", "--json")
        hops = json.loads(answer.stdout or "{}").get("route", {}).get("next_hops", ())
        names = (hop["label"] if hop["hop"].startswith("host:") else "mx" for hop in hops if hop["verdict"] == "chosen")
        return next(names, next(iter(self._cluster.providers)))


@contextlib.contextmanager
def _serving(writer: asyncio.StreamWriter) -> Iterator[None]:
    """Close a connection at the end. asyncio would print a traceback for a handler that is cancelled."""
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
        yield


async def _await_either(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while chunk := await reader.read(CHUNK_BYTES):
        writer.write(chunk)
        await writer.drain()
    writer.write_eof()
