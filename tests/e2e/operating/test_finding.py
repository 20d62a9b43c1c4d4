"""`find` and `report` on real relays: mail that crosses two of them, and a dead node."""

import json
import smtplib
from pathlib import Path

import pytest

from smtp_edge.tools.demo.cluster import SMART_HOST, Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import ask, edit
from tests.support.processes.scene import admin_calls, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper

MAIL = b"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?= <b>\r\nMessage-ID: <crossing@demo.test>\r\n\r\nhello\r\n"


@pytest.mark.release
def test_mail_is_found_and_counted_once_over_two_relays(folder: Path) -> None:
    with Keeper() as keeper, Cluster(folder, relays=("A", "B"), hosts=(), external={"up": keeper.port}) as cluster:
        a, b = cluster.relays.values()
        edit(a, SMART_HOST.format(name="up", port=keeper.port), '[[smart_host]]\nname = "up"\nelsewhere = true\n')
        edit(b, "[admin]\n", '[admin]\npeers = "read"\n')
        edit(a, "[admin]\n", '[admin]\npeers = "read"\n')
        edit(a, "[queue]\n", "[queue]\nhistory_subjects = true\n")
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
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
        assert (total["accepted"], total["delivered"], total["refused"]) == ("1", "1", "1")

        cluster.kill("relay A")
        found = ask(b, "find", "--id", queue_id)
        assert (found.exit_code, " delivered " in found.stdout, "relay-a: " in found.stderr) == (0, True, True)
        assert "The mail of relay-a is missing from all figures." in ask(b, "report").stdout
