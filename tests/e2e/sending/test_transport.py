"""A running relay rewrites, expands and routes mail by Postfix's tables."""

import json
import smtplib
from pathlib import Path

from tests.support.processes.one_relay import one_relay, wait_kept
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import wait_until

SINKS = """
[[sink]]
use = "aliases"
with = { tables = ["inline:{ {team@demo.test = ann@demo.test null@demo.test gone@demo.test} }"] }

[[sink]]
use = "transport"
with = { tables = ["regexp:FOLDER/transport"], hosts = { "[store.test]" = "k" } }
"""
TRANSPORT = "/^(null|noreply)@/ discard:\n/^(gone)@/ error:5.1.6 $1 away\n/@/ smtp:[store.test]\n"


def test_mail_is_routed_refused_bounced_or_discarded(folder: Path) -> None:
    (folder / "transport").write_text(TRANSPORT)
    with one_relay(folder, SINKS.replace("FOLDER", str(folder))) as (relay, keeper):
        with smtplib.SMTP(*relay.smtp, "client.demo.test", 20) as session:
            for sender in ("noreply@demo.test", "sue@demo.test"):
                refused = session.sendmail(sender, ["team@demo.test", "gone@demo.test"], b"Subject: x\r\n\r\nx\r\n")
                assert refused == {"gone@demo.test": (550, b"5.1.6 gone away")}
        wait_kept(keeper, 3)
        wait_until(lambda: not json.loads(smtpmesh(relay, "queue", "--json").stdout)["deliveries"], 30, "no mail left")
        assert "removed" in smtpmesh(relay, "find", "null@demo.test").stdout
        received = sorted(address for kept in keeper.messages for address in kept.recipients)
        assert received == ["ann@demo.test", "ann@demo.test", "sue@demo.test"]
