"""A message that ends the node at each start is held; mail that was only in flight at the time is delivered."""

from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

EXIT = """
[[sink]]
use = "tests.e2e.support.faulty_sinks:Fragile"
name = "fragile"
[[smart_host]]
name = "fragile"
sink = "fragile"
"""


def test_poison_is_held_after_three_crashes_and_innocent_mail_is_delivered(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder, relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
        relay = cluster.relays["relay A"]
        text = relay.config.read_text().replace("[queue]\n", "[queue]\ncut_through = false\n")
        relay.config.write_text(text.replace('via = ["k"]', 'via = ["fragile"]') + EXIT)
        cluster.start()
        assert [send(relay, b"Subject: %s\r\n\r\n" % word)[0] for word in (b"innocent", b"poison")] == [250, 250]
        steering = relay.data_dir / "sinks" / "fragile"
        wait_until(steering.exists, 30, "the sink has begun")
        (steering / "armed").touch()
        for _ in range(3):
            assert relay.server.process.wait(90) == 9
            relay.server.spawn()
        cluster.wait_relay(relay)
        (steering / "open").touch()
        wait_until((steering / "innocent").exists, 30, "innocent mail is delivered")
        (held,) = list_deliveries(relay, "--state", "held")
        health = smtpmesh(relay, "health")
        assert health.returncode == 2
        assert f"{held['queue_id']} is held: the node crashed or hung 3 times" in health.stdout
        assert "crashed or hung" in smtpmesh(relay, "why", held["queue_id"]).stdout

        assert smtpmesh(relay, "queue", "release", held["queue_id"]).returncode == 0
        wait_until((steering / "poison").exists, 30, "released mail is delivered")
        wait_until(lambda: smtpmesh(relay, "health").returncode == 0, 30, "health is OK again")
