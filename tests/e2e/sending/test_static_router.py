"""A sink with a static table, bound before the mesh's own router, routes all mail of a node."""

import json
import smtplib

import pytest

from tests.support.processes.scene import wait_until

SINK = """\
[[sink]]
use = "tests.e2e.support.mesh_sinks:Table"
priority = 0
with = { table = { "one.test" = "main", "two.test" = "second", "gone.test" = "gone", "sue.test" = "main" } }
"""


@pytest.mark.smtp_cluster(nodes=1, settings=SINK, sinks=["tests.e2e.support.mesh_sinks:Table"])
def test_a_table_of_twelve_lines_takes_the_place_of_the_router(smtp_cluster):
    def list_queue():
        return json.loads(smtp_cluster.node().run("queue", "list", "--json").stdout)["deliveries"]

    with smtplib.SMTP(*smtp_cluster.address, timeout=20) as client:
        for number in range(20):
            for domain in ("one.test", "two.test"):
                client.sendmail("sue@sue.test", [f"a{number}@{domain}"], f"Subject: {number}\r\n\r\n")
        client.sendmail("sue@sue.test", ["a@gone.test"], "Subject: gone\r\n\r\n")
        client.sendmail("sue@sue.test", ["a@waits.test"], "Subject: waits\r\n\r\n")
    for number in range(20):
        assert smtp_cluster.wait_for(f"a{number}@one.test").provider == "main"
        assert smtp_cluster.wait_for(f"a{number}@two.test").provider == "second"
    report = smtp_cluster.wait_for(sender="", provider="main")
    assert b"that domain is gone" in report.data
    assert b"Status: 5.1.2" in report.data
    wait_until(lambda: len(list_queue()) == 1, 30, "one that waits")
    assert list_queue()[0]["attempts"] == 0, "what is unreachable for now counts no attempt"
    assert len(smtp_cluster.mail) == 41
