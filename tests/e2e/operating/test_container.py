"""A node without a configuration file relays as its environment says, as in a container."""

import contextlib
import os
import smtplib
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.testing.ports import find_port
from tests.support.processes.one_relay import wait_kept
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

COMMAND = [sys.executable, "-m", "smtp_edge.cli"]
MAIL = b"Subject: hello\r\n\r\nhello\r\n"


def test_only_the_named_clients_and_senders_may_relay(folder: Path) -> None:
    port = find_port(set())
    with Keeper() as keeper, contextlib.ExitStack() as stack:
        variables = {
            "CONFIG": f"{folder}/missing.toml",
            "DATA_DIR": str(folder),
            "SMART_HOSTS": f"[127.0.0.1]:{keeper.port}",
            "LISTEN": f"127.0.0.1:{port}",
            "HOSTNAME": "relay.example.org",
            "NETWORKS": "127.0.0.2",
            "SENDERS": "example.org",
        }
        environment = os.environ | {f"SMTPMESH_{name}": value for name, value in variables.items()}

        def succeeds(*words: str) -> bool:
            return not subprocess.run([*COMMAND, *words], env=environment, timeout=60, check=False).returncode

        def send(client: str, sender: str) -> None:
            with smtplib.SMTP("127.0.0.1", port, "client.example.org", 20, (client, 0)) as session:
                session.sendmail(sender, ["ann@example.net"], MAIL)

        assert succeeds("check-config")
        node = stack.enter_context(subprocess.Popen([*COMMAND, "run"], env=environment))
        stack.callback(node.terminate)
        wait_until(lambda: (folder / "admin.sock").exists() and succeeds("health"), 60, "a healthy node")
        with pytest.raises(smtplib.SMTPRecipientsRefused):
            send("127.0.0.1", "sue@example.org")
        with pytest.raises(smtplib.SMTPSenderRefused):
            send("127.0.0.2", "sue@other.example")
        send("127.0.0.2", "sue@example.org")
        assert len(wait_kept(keeper, 1)) == 1
