"""A node that starts before its database or its address waits for them, and can be stopped meanwhile."""

import asyncio
import errno
from datetime import UTC, datetime
from pathlib import Path

import pytest

from smtp_edge.admin.client.connection import _explain_silence
from smtp_edge.base.storage.errors import StoreAway, StoreError
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.config.workers import Worker
from smtp_edge.core.receive.listeners import listen_address
from smtp_edge.daemon.machine_node import MachineNode
from smtp_edge.daemon.waiting import wait_for_start
from smtp_edge.setup.new_node.node_plan import NodePlan
from smtp_edge.setup.new_node.provision import create_node
from tests.closed_port import closed_port
from tests.unit.smtp_edge.admin.metric_samples import get
from tests.waiting import until

SETTINGS = parse_section(Settings, {"node": {"name": "a"}, "listener": [{"listen": "127.0.0.2:25"}]})


class Store:
    """Raises the given errors, one at each try, and then opens."""

    def __init__(self, *errors: StoreError) -> None:
        self.errors, self.is_open = list(errors), False

    async def open(self) -> None:
        if self.errors:
            raise self.errors.pop(0)
        self.is_open = True


async def test_address_and_database_are_waited_for(monkeypatch) -> None:
    store, shown = Store(StoreAway("no database")), []

    def try_address(host: str, port: int) -> None:
        if host == "127.0.0.2" and not shown:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    async def show(reason: str) -> None:
        shown.append(reason)

    monkeypatch.setattr(listen_address, "try_address", try_address)
    assert await wait_for_start(SETTINGS, store, asyncio.Event(), show)
    assert store.is_open
    assert shown == [
        "waiting: listener smtp: this machine does not have the address 127.0.0.2:25",
        "waiting: no database",
    ]


def test_a_reason_that_a_full_disk_has_not_taken_is_looked_for_in_the_log(tmp_path: Path) -> None:
    (tmp_path / "admin.sock.waiting").touch()
    assert _explain_silence(f"unix:{tmp_path}/admin.sock").endswith("and is waiting; its log says for what")


async def test_other_errors_of_the_store_end_the_start() -> None:
    with pytest.raises(StoreError, match="wrong password"):
        await wait_for_start(SETTINGS, Store(StoreError("wrong password")), asyncio.Event(), None)


async def test_waiting_node_is_alive_but_not_ready_and_can_be_stopped(tmp_path: Path) -> None:
    pytest.importorskip("psycopg")
    create_node(NodePlan(tmp_path / "a", "a", "test", "127.0.0.1"), at=datetime.now(UTC))
    config = tmp_path / "a" / "node.toml"
    queue = f'[queue]\nstore = "postgresql://mail@127.0.0.1:{closed_port()}/mail"\n'
    config.write_text(config.read_text().replace("[queue]\n", queue) + '[metrics]\nlisten = "127.0.0.1:0"\n')
    running = MachineNode(load_configuration(config)[0], config, Worker())
    node, stop = running.node, asyncio.Event()
    starting = asyncio.create_task(running.start(stop))
    await until(lambda: "metrics" in node.addresses)
    address = node.addresses["metrics"]
    status, _, reason = await get(address, "/readyz")
    assert status == 503
    assert reason.startswith("waiting: the queue's database cannot be reached")
    assert [(await get(address, path))[0] for path in ("/livez", "/metrics")] == [200, 503]
    stop.set()
    assert await starting is False


@pytest.mark.parametrize(
    ("text", "waits"),
    [
        ("Connection refused", True),
        ("FATAL:  the database system is starting up", True),
        ('FATAL:  password authentication failed for user "mail"', False),
    ],
)
def test_only_a_refused_login_is_not_worth_waiting_for(text: str, waits: bool) -> None:
    psycopg = pytest.importorskip("psycopg")
    from smtp_edge.features.postgres.connection import translate

    assert isinstance(translate(psycopg.OperationalError(f"connection failed: {text}")), StoreAway) is waits
