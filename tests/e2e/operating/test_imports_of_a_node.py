"""What a running node has imported: nothing that it does not need, and everything that mail needs."""

import re
import sys
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import smtpmesh
from tests.support.servers.keeper import Keeper

UNUSED = {
    *("aiohttp", "apprise", "asyncpg", "ctypes", "dns", "greenlet._greenlet", "numpy"),
    *("prometheus_client", "psycopg", "pydantic", "rich.console", "sqlalchemy", "tomlkit"),
    *(
        "botocore",
        "smtp_edge.features.provider_apis",
        "smtp_edge.config.checks.apis",
        "smtp_edge.features.http",
        "smtp_edge.tools.postfix_import",
    ),
}
"""Large packages for some configurations, or for some questions of operators."""


def list_imports(log: str) -> list[str]:
    """Names in the lines that `python -X importtime` writes between those of the log."""
    return re.findall(r"^import time: +\d+ \| +\d+ \| +(\S+)", log, re.MULTILINE)


def test_an_idle_node_has_no_module_too_many_and_its_mail_imports_none(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        words = list(relay.server.command)
        words.insert(words.index(sys.executable) + 1, "-Ximporttime")
        relay.server.command = words
        cluster.start()
        assert send(relay, b"Subject: small\r\n\r\nhello\r\n")[0] == 250
        assert send(relay, b"Subject: large\r\n\r\n" + b"hello\r\n" * 50_000)[0] == 250
        wait_kept(keeper, 2)
        assert smtpmesh(relay, "status").returncode == 0
        start, ready, later = relay.server.log.read_text().partition("node.ready")
        assert ready
        assert UNUSED & set(list_imports(start)) == set()
        assert list_imports(later) == []
        assert "networkx" in list_imports(start)  # the routing table is computed from its graph
