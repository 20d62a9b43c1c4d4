"""An application's test of failover, which controls the sandbox in another container. See sandbox.yaml."""

import contextlib
import json
import os
import smtplib
import urllib.request
from typing import Any


def sandbox(command: str, **fields: str) -> Any:
    """Make a call of the sandbox, and return its answer."""
    url = f"{os.environ['SANDBOX']}/{command}"
    request = urllib.request.Request(url, json.dumps(fields).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request) as response:
        return json.load(response)


def send_code(servers: list[dict[str, Any]]) -> None:
    """Send a login code through the first server that works. This stands for your application."""
    for server in servers:
        with contextlib.suppress(OSError), smtplib.SMTP(server["host"], server["port"], "shop.example.org") as client:
            client.sendmail("shop@example.org", "ann@example.org", "Subject: Your code\n\n4711")
            return


def test_a_code_survives_a_dead_node_and_a_dead_provider() -> None:
    sandbox("reset")
    sandbox("kill", target="mx1")
    sandbox("kill", target="main")
    send_code([node["listeners"]["smtp"] for node in sandbox("info")["nodes"]])
    mail = sandbox("wait-for", to="ann@example.org")
    assert (mail["node"], mail["provider"], mail["unmet_faults"]) == ("mx2", "second", [])


if __name__ == "__main__":
    test_a_code_survives_a_dead_node_and_a_dead_provider()
    print("passed")
