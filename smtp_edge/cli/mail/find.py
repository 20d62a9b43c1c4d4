"""The `find` command, which searches one node or all nodes for waiting and delivered messages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.shared.all_workers import WorkerAnswer, ask_all, exit_on_failure
from smtp_edge.cli.shared.common import ADMIN, CONFIG, EXIT_NOT_DONE, JSON, Duration
from smtp_edge.cli.shared.endpoints import locate
from smtp_edge.cli.shared.tables import shorten, table

STATES = ("queued", "claimed", "deferred", "held", "relayed", "failed", "expired")
REPLY_WIDTH = 60


@click.command("find")
@click.option(
    "--from", "senders", multiple=True, metavar="SENDER", help="Only mail from this address, @domain, or <> (bounces)."
)
@click.option("--to", "recipients", multiple=True, metavar="RECIPIENT", help="Only mail to this address or @domain.")
@click.option("--message-id", "message_ids", multiple=True, metavar="ID", help="Only mail with this Message-ID header.")
@click.option(
    "--id",
    "queue_ids",
    multiple=True,
    metavar="QUEUE-ID",
    help="Only mail with this queue id, from the reply 'queued as ...'.",
)
@click.option("--newer", type=Duration(), help="Only mail received less than this long ago (10m, 2h, 1d).")
@click.option("--older", type=Duration(), help="Only mail received more than this long ago (10m, 2h, 1d).")
@click.option(
    "--limit",
    default=100,
    show_default=True,
    type=click.IntRange(1, 10_000),
    help="Show at most this many deliveries per node.",
)
@click.option("--everywhere", is_flag=True, help="Search every node of the cluster whose admin service can be reached.")
@CONFIG
@ADMIN
@JSON
def find(
    senders: tuple[str, ...],
    recipients: tuple[str, ...],
    message_ids: tuple[str, ...],
    queue_ids: tuple[str, ...],
    newer: float | None,
    older: float | None,
    limit: int,
    everywhere: bool,
    config: Path,
    admin: str | None,
    as_json: bool,
) -> None:
    """Find messages by sender, recipient, Message-ID or time.

    Delivered and bounced messages are found for as long as queue.history_s keeps them. Use `smtpmesh queue show ID` to
    see the history of one message.
    """
    selection = {
        "senders": list(senders),
        "recipients": list(recipients),
        "message_ids": list(message_ids),
        "queue_ids": list(queue_ids),
        "states": list(STATES),
        "older_s": older or 0.0,
        "younger_s": newer or 0.0,
    }
    answers = ask_all(config, admin, lambda client: _ask(client, selection, limit))
    if everywhere:
        answers += _ask_others(answers, config, selection, limit)
    found = [row for answer in answers if answer.value for row in answer.value[1]]
    rows = sorted(found, key=lambda row: row["received_at"])
    if as_json:
        import json

        click.echo(json.dumps({"deliveries": rows}, indent=2))
    elif rows:
        click.echo(_show(rows))
    exit_on_failure(answers)
    if not rows:
        if not as_json:
            click.echo("nothing found")
        raise SystemExit(EXIT_NOT_DONE)


def _ask(client: Any, selection: dict[str, Any], limit: int) -> tuple[Any, list[dict[str, Any]]]:
    """Ask one node for the members of its cluster and for up to `limit` matching deliveries, and return both."""
    nodes = client.call("ListNodes", {}).nodes
    own = next((item.name for item in nodes if item.self), "")
    request, found = {"selection": selection, "limit": limit}, []
    while True:
        page = client.call("GetQueue", request)
        found += [_describe(own, item) for item in page.deliveries]
        if not page.after_id or len(found) >= limit:
            return nodes, found[:limit]
        request |= {"after_id": page.after_id, "after_copy": page.after_copy}


def _describe(node: str, item: Any) -> dict[str, Any]:
    return {
        "node": node,
        "queue_id": item.queue_id,
        "received_at": item.received_at,
        "sender": item.sender,
        "recipients": list(item.recipients),
        "state": item.state,
        "next_hop": item.last_hop,
        "reply": item.last_reply,
    }


def _ask_others(answers: list[WorkerAnswer], config: Path, selection: dict[str, Any], limit: int) -> list[WorkerAnswer]:
    """Search the nodes that have not answered yet. The first of `answers` supplies the list of nodes."""
    from smtp_edge.admin.client import AdminClient, CallError, UnreachableError

    views = [answer.value[0] for answer in answers if answer.value]
    asked = {node.name for nodes in views for node in nodes if node.self}
    others: list[WorkerAnswer] = []
    for node in views[0] if views else ():
        if node.name in asked:
            continue
        if not node.admin_address:
            trouble = f"{node.name}: not asked: its admin service listens only on its own machine (admin.listen)"
            others.append(WorkerAnswer(node.name, trouble=trouble, code=EXIT_NOT_DONE))
            continue
        try:
            with AdminClient(node.admin_address, locate(config).cluster) as client:
                others.append(WorkerAnswer(node.name, _ask(client, selection, limit)))
        except (UnreachableError, CallError) as error:
            others.append(WorkerAnswer(node.name, trouble=f"{node.name}: {error}", code=EXIT_NOT_DONE))
    return others


def _show(rows: list[dict[str, Any]]) -> str:
    lines = [
        (
            row["received_at"],
            row["node"],
            row["queue_id"],
            row["sender"] or "<>",
            shorten(row["recipients"]),
            row["state"],
            row["next_hop"] or "-",
            row["reply"][:REPLY_WIDTH] or "-",
        )
        for row in rows
    ]
    return table(("received", "node", "id", "from", "to", "state", "next hop", "reply"), lines)
