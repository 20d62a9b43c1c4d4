"""What a running node has imported: nothing that it does not need, and everything that mail and refusals need."""

import re
import smtplib
import sys
from pathlib import Path

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import wait_until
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
AUDIT = """
import os, sys
def name_file(event, arguments):
    if event == "open" and "/smtp_edge/" in str(arguments[0]) and not str(arguments[0]).endswith((".py", ".pyc")):
        os.write(2, f"opened: {os.path.basename(arguments[0])}\\n".encode())
sys.addaudithook(name_file)
"""


def list_imports(log: str) -> list[str]:
    """Names in the lines that `python -X importtime` writes between those of the log."""
    return re.findall(r"^import time: +\d+ \| +\d+ \| +(\S+)", log, re.MULTILINE)


def write_audit(folder: Path) -> Path:
    """Write a module with which Python names each data file of the package that it opens, and return its folder."""
    (folder / "audit").mkdir()
    (folder / "audit" / "sitecustomize.py").write_text(AUDIT)
    return folder / "audit"


def provoke_errors(relay: Relay, keeper: Keeper) -> None:
    """Let the node refuse some commands, and have a message of its own refused and bounced."""
    with smtplib.SMTP(*relay.smtp, timeout=60) as client:
        for command in ("EHLO client.test", "NONSENSE", "MAIL FROM:<@>", "MAIL FROM:<a@b.test>", "RCPT TO:<c@xn--.>"):
            client.docmd(command)
    keeper.refuse_data = lambda data: "" if b"delivery-status" in data else "550 5.7.1 virus found"  # type: ignore[method-assign]
    assert send(relay, "Subject: Grüße\r\n\r\nhello\r\n".encode())[0] == 250
    wait_until(lambda: keeper.named(b"virus found"), 60, "the bounce")


def test_an_idle_node_has_no_module_too_many_and_its_mail_imports_none(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        words = list(relay.server.command)
        words.insert(words.index(sys.executable) + 1, "-Ximporttime")
        words[:0] = ["env", f"PYTHONPATH={write_audit(folder)}"]
        relay.server.command = words
        cluster.start()
        assert send(relay, b"Subject: small\r\n\r\nhello\r\n")[0] == 250
        assert send(relay, b"Subject: large\r\n\r\n" + b"hello\r\n" * 50_000)[0] == 250
        wait_kept(keeper, 2)
        provoke_errors(relay, keeper)
        assert smtpmesh(relay, "status").returncode == 0
        start, ready, later = relay.server.log.read_text().partition("node.ready")
        assert ready
        assert UNUSED & set(list_imports(start)) == set()
        assert list_imports(later) == []
        assert "opened: table.toml" in start
        assert "opened:" not in later
        assert "networkx" in list_imports(start)  # the routing table is computed from its graph
