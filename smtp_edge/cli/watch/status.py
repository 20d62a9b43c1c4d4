"""`status`: what a node is and how it is doing."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.shared.all_workers import ask_all, show_all
from smtp_edge.cli.shared.common import ADMIN, CONFIG, EXIT_TRY_AGAIN, JSON, Duration, fail
from smtp_edge.cli.watch.status_text import show_status

POLL_S = 0.25
JOIN_S = 10.0
"""After its start, for sessions with all neighbours."""


@click.command()
@click.option("--wait", is_flag=True, help="Wait until the node accepts mail; exit code 75 if it does not in time.")
@click.option("--timeout", type=Duration(), default="60s", show_default=True, help="The longest wait.")
@CONFIG
@ADMIN
@JSON
def status(wait: bool, timeout: float, config: Path, admin: str | None, as_json: bool) -> None:
    """Show what a node is, where it listens and how much mail it can take."""
    if wait:
        wait_ready(config, admin, timeout)
    show_all(config, admin, as_json, "GetStatus", {}, show_status, headings=False)


def wait_ready(config: Path, admin: str | None, timeout_s: float) -> None:
    """Return when the node is ready. If it is not in time, report what is missing and end the process with 75."""
    deadline = time.monotonic() + timeout_s
    while missing := find_missing(config, admin):
        if time.monotonic() >= deadline:
            fail(f"not ready after {timeout_s:.0f} s: {missing}", EXIT_TRY_AGAIN)
        time.sleep(POLL_S)


def find_missing(config: Path, admin: str | None) -> str:
    """Why the node or one of its workers is not ready; empty if all are."""
    for answer in ask_all(config, admin, _ask):
        if answer.trouble:
            return answer.trouble
        if answer.value:
            return f"{answer.name}: {answer.value}" if answer.name else str(answer.value)
    return ""


def _ask(client: Any) -> str:
    return _judge(client.call("GetStatus", {}), client.call("GetGossipStats", {}))


def _judge(status: Any, stats: Any) -> str:
    """The admin service starts last: a node that answers it accepts mail.

    Other nodes may be down for long. That is no fault of this one: it only gets `JOIN_S` to find those that run.
    """
    if status.room.overloaded:
        return f"it accepts no mail: {status.room.reason}"
    if stats.sessions < stats.sessions_wanted and status.uptime_s < JOIN_S:
        return f"{stats.sessions} of {stats.sessions_wanted} sessions with other nodes are up"
    return ""
