"""`find` and `report` on real relays: mail that crosses two of them, the queue of an old release, and a dead node."""

from __future__ import annotations

import json
import smtplib
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import SMART_HOST, Cluster
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import ask, edit
from tests.support.processes.releases import from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper

MAIL = b"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?= <b>\r\nMessage-ID: <crossing@demo.test>\r\n\r\nhello\r\n"


@pytest.mark.release
def test_mail_is_found_and_counted_once_over_two_relays_and_an_upgrade(folder: Path) -> None:
    old = unpack_release("0c7fa85")
    if old is None:
        pytest.skip("this checkout lacks the old release")
    with Keeper() as keeper, Cluster(folder, relays=("A", "B"), hosts=(), external={"up": keeper.port}) as cluster:
        a, b = cluster.relays.values()
        edit(a, SMART_HOST.format(name="up", port=keeper.port), '[[smart_host]]\nname = "up"\nelsewhere = true\n')
        edit(b, "[admin]\n", '[admin]\npeers = "read"\n')
        current, a.server.command = a.server.command, from_release(old, a.server.command)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        assert send(a, b"Subject: before\r\n\r\nhello\r\n", sender="before@demo.test")[0] == 250
        wait_kept(keeper, 1)
        assert "relay-a: " in ask(b, "find").stderr

        a.server.stop()
        a.server.command = current
        edit(a, "[admin]\n", '[queue]\nhistory_subjects = true\n[admin]\npeers = "read"\n')
        a.server.spawn()
        cluster.wait_relay(a)
        wait_until(lambda: "left" not in ask(b, "nodes").stdout, 60, "relay B has heard of the return")
        wait_until(lambda: ask(b, "find", "--everywhere").exit_code == 0, 60, "both relays answer")
        (before,) = json.loads(ask(b, "find", "--from", "before@", "--json").stdout)["messages"]
        assert [record["node_name"] for record in before["records"]] == ["relay-a", "relay-b"]

        queue_id = send(a, MAIL, sender="shop@demo.test")[1].split()[-1]
        with smtplib.SMTP(*a.smtp) as client:
            client.ehlo()
            assert client.docmd("MAIL FROM:<scanner@demo..test>")[0] == 501
        wait_until(lambda: " delivered  to up" in ask(b, "find", "GRÜßE").stdout, 60, "it is delivered")
        wait_empty(admin_calls(cluster), cluster.relays)  # relay A records its transfer when it has the reply
        text = ask(b, "find", "--message-id", "crossing@demo.test", "--since", "yesterday").stdout
        events = [line.split()[2:4] for line in text.partition("details\n")[2].splitlines() if " relay-" in line[:28]]
        assert events[0] == ["relay-a", "accepted"]
        assert events[-3:] == [["relay-a", "passed"], ["relay-b", "received"], ["relay-b", "delivered"]]
        assert max(map(len, text.splitlines())) <= 120
        assert "501 5.1.2" in ask(b, "find", "--from", "scanner@").stdout
        total = json.loads(ask(b, "report", "--json").stdout)["total"]
        assert (total["accepted"], total["delivered"], total["refused"]) == ("1", "2", "1"), (
            "the old release counts none"
        )

        cluster.kill("relay A")
        found = ask(b, "find", "--id", queue_id)
        assert (found.exit_code, " delivered " in found.stdout, "relay-a: " in found.stderr) == (0, True, True)
        assert "The mail of relay-a is missing from all figures." in ask(b, "report").stdout
