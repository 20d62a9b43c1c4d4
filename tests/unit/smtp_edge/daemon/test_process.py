"""The process of a node: its event loop and its end."""

import asyncio
import socket
import ssl
import struct
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from smtp_edge.daemon import process

HANGING = """
import asyncio, os, signal
from smtp_edge.daemon import process

class Node:
    reloader = type("Reloader", (), {"hang_up": None})
    node = property(lambda self: self)
    def __init__(self, *_): pass
    async def start(self, stop): return asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)
    async def stop(self): await asyncio.Event().wait()

process.MachineNode, process.STOP_MAX_S = Node, 0.2
asyncio.run(process._serve(None, None, process.ONLY_WORKER))
"""


@pytest.mark.slow
def test_a_stop_that_hangs_is_cut_off_and_says_where() -> None:
    done = subprocess.run([sys.executable, "-c", HANGING], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert "most recent call first" in done.stderr


LATE_DATABASE = """
import sys, threading
from pathlib import Path
from smtp_edge.config.settings import NodeSettings, Settings
from smtp_edge.daemon import process
from smtp_edge.sinks.api import Sink, offload
from smtp_edge.sinks.engine import chain
from smtp_edge.node.errors import blame_async

class Groups(Sink):
    async def start(self):
        if sys.argv[1] == "hangs":
            await offload(threading.Event().wait)
        raise ConnectionRefusedError("no database")

async def serve(*_):
    await blame_async("sink", chain.SinkChain([chain.ConfiguredSink("groups", Groups())]).start())

process._serve = serve
process.time.sleep = lambda pause_s: print("pause", pause_s, flush=True)
if sys.argv[1] == "hangs":
    chain.START_S = process.LEFT_TASKS_S = 0.1
sys.exit(process.run_node(Settings(node=NodeSettings(name="a")), Path("node.toml")))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("database", "code"), [("refuses", 75), ("hangs", 75)])
def test_a_sink_that_does_not_start_ends_the_node_so_that_it_is_started_again(database: str, code: int) -> None:
    command = [sys.executable, "-c", LATE_DATABASE, database]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "sink groups does not start" in done.stderr
    assert (done.returncode, done.stdout) == (code, "pause 5.0\n")


def connect_and_reset() -> socket.socket:
    """Return a TCP socket whose peer has reset the connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        with server.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with suppress(ConnectionResetError):
        client.recv(1)  # waits for the reset
    return client


def connect_and_close() -> socket.socket:
    """Return a Unix socket whose peer is closed."""
    client, other = socket.socketpair()
    other.close()
    return client


class SpeaksFirst(asyncio.Protocol):
    def connection_made(self, transport: asyncio.Transport) -> None:
        transport.write(b"hello")


@pytest.mark.parametrize("has_tls", [True, False], ids=["TLS", "plain"])
@pytest.mark.parametrize(
    ("method", "connect"), [("create_connection", connect_and_reset), ("create_unix_connection", connect_and_close)]
)
def test_a_connection_that_breaks_at_its_first_write_closes_no_other_file(method: str, connect, has_tls: bool) -> None:
    tls = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "host.test"} if has_tls else {}

    async def open_broken_connection() -> int:
        client = connect()
        with suppress(OSError):
            await getattr(asyncio.get_running_loop(), method)(SpeaksFirst, sock=client, **tls)
        await asyncio.sleep(0)
        return client.detach()  # a garbage collection would close this, whichever file has the number by then

    assert process._run_loop(open_broken_connection()) == -1


@pytest.mark.parametrize(("version", "package"), [("0.23.0", "asyncio"), ("0.24.0", "uvloop"), ("1.0.0b1", "uvloop")])
def test_only_a_uvloop_that_closes_no_descriptor_twice_is_used(version: str, package: str, monkeypatch) -> None:
    monkeypatch.setattr("uvloop.__version__", version)
    with closing(process._create_loop()) as loop:
        assert type(loop).__module__.startswith(package)


async def test_young_and_old_garbage_is_collected_without_any_allocation(monkeypatch) -> None:
    monkeypatch.setattr(process, "COLLECT_S", 0.001)
    monkeypatch.setattr(process, "FULL_COLLECTION_EVERY", 2)
    collected = asyncio.Queue()
    monkeypatch.setattr(process.gc, "collect", collected.put_nowait)
    task = asyncio.create_task(process.collect_garbage())
    assert [await collected.get() for _ in range(4)] == [1, 2, 1, 2]
    task.cancel()
