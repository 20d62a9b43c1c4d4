"""Faults of the provider `main` that `Mesh` and the fixture `smtp_cluster` both have, and a client for the fixture."""

import contextlib
import os
import smtplib
from pathlib import Path

from smtp_edge.testing import HostReply

FAULTS = {
    "dies": ("kill", [], "second"),
    "hangs at the greeting": ("hang", ["greeting"], "second"),
    "hangs at AUTH": ("hang", ["auth"], "second"),
    "hangs at RCPT": ("hang", ["rcpt"], "second"),
    "hangs at DATA": ("hang", ["data"], "second"),
    "refuses sessions": ("answer", [HostReply("421 4.3.2 Service not available", "greeting")], "second"),
    "refuses the login": ("answer", [HostReply("535 5.7.8 Authentication failed", "auth")], "second"),
    "has paused the account": ("answer", [HostReply("554 5.7.1 Sending paused for this account", "dot")], "second"),
    "has a local error": ("answer", [HostReply("451 4.3.0 Internal server error", "data")], "second"),
    "takes a second": ("delay_replies", [1.0], "main"),
}
"""The name of each fault's method, its arguments, and the provider that then takes the mail."""


def send(address, *recipients, subject="hello"):
    with smtplib.SMTP(*address, local_hostname="client.test", timeout=30) as client:
        client.sendmail("shop@example.org", recipients or ["ann@example.org"], f"Subject: {subject}\r\n\r\ntext\r\n")


def list_processes_in(folder):
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "cwd").startswith(str(folder)):
                found.append(process.name)
    return found
