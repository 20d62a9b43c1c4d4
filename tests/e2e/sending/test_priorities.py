"""A header gives a message its route and priority at a real node, and the operator can see both."""

from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

URGENT = """[[route]]
name = "urgent"
headers = ["Importance: high"]
priority = "high"
via = ["k"]

[[route]]"""


def test_a_header_selects_an_urgent_route(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        relay.config.write_text(relay.config.read_text().replace("[[route]]", URGENT, 1))
        cluster.start()
        assert "urgent" in smtpmesh(relay, "explain", "ann@example.org", "--header", "Importance: High").stdout
        assert "urgent" not in smtpmesh(relay, "explain", "ann@example.org", "--header", "Importance: low").stdout
        assert send(relay, b"importance: HIGH\r\n\r\nhello\r\n")[0] == 250
        wait_until(lambda: bool(list_deliveries(relay, "--state", "relayed")), 30, "its history is written")
        (sent,) = list_deliveries(relay, "--state", "relayed")
        assert (sent["class_id"], sent["priority"]) == ("urgent", "high")
        assert "high priority" in smtpmesh(relay, "queue", "show", sent["queue_id"]).stdout
