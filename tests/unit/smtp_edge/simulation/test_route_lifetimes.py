"""A route can give its mail a lifetime of its own, after which no attempt begins."""

from pathlib import Path

import pytest

from smtp_edge.simulation import HostReply, Mesh

CODES = "login@example.org"
NODE = f"""
node = {{ name = "a" }}
queue = {{ lifetime_s = 600, retry_max_s = 300, delay_notice_s = 0 }}
[[smart_host]]
name = "out"
host = "out.example"
connections_max = 1
[[smart_host]]
name = "home"
host = "home.example"
[[route]]
name = "bounces"
senders = ["<>"]
via = ["home"]
[[route]]
name = "codes"
senders = ["{CODES}"]
via = ["out"]
lifetime_s = %d
[[route]]
via = ["out"]
"""
pytestmark = pytest.mark.slow


def declare(mesh: Mesh, folder: Path, lifetime_s: int) -> None:
    (folder / "node.toml").write_text(NODE % lifetime_s)
    mesh.node(folder / "node.toml")


@pytest.mark.parametrize("fault", ["down", "deferring"])
def test_a_code_bounces_on_time_while_other_mail_outlasts_the_outage(mesh: Mesh, tmp_path: Path, fault: str) -> None:
    declare(mesh, tmp_path, 100)
    if fault == "down":
        mesh.kill("out", at=1)
        mesh.restart("out", at=110)
    else:
        mesh.answer("out", HostReply("450 4.2.1 try again later", "rcpt"), at=1)
        mesh.answer("out", at=110)
    mesh.send("a", ["ann@example.net"], sender=CODES, at=2)
    mesh.send("a", ["bob@example.net"], sender="billing@example.org", at=2)
    assert mesh.run(101).bounced == 0
    assert mesh.run(4).bounced == 1
    mesh.run(220)
    assert (mesh.delivered, mesh.bounced, mesh.queued, mesh.lost) == (1, 1, 0, 0)


def test_codes_that_wait_for_a_busy_host_are_not_sent_late(mesh: Mesh, tmp_path: Path) -> None:
    mesh.host("out", reply_delay_s=0.9)
    declare(mesh, tmp_path, 10)
    for number in range(30):
        mesh.send("a", [f"user{number}@example.net"], sender=CODES, at=1)
    mesh.run(40)
    assert mesh.delay_s(100) < 11
    assert mesh.delivered > 5
    assert (mesh.delivered + mesh.bounced, mesh.lost) == (30, 0)


def test_a_route_can_keep_its_mail_for_longer_than_the_queue(mesh: Mesh, tmp_path: Path) -> None:
    declare(mesh, tmp_path, 3000)
    mesh.answer("out", HostReply("450 4.2.1 try again later", "rcpt"))
    mesh.send("a", ["ann@example.net"], sender=CODES, at=1)
    mesh.send("a", ["bob@example.net"], sender="billing@example.org", at=1)
    mesh.run(950)
    assert (mesh.bounced, mesh.queued) == (1, 1)
