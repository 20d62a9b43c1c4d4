"""`queue` lists and changes waiting mail; `why` explains one message."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.mail.queue_tables import show_done, show_message, show_queue, show_reasons, show_shape
from smtp_edge.cli.shared.all_workers import ask_all, drop_absent, exit_on_failure, show_all, show_answers, show_found
from smtp_edge.cli.shared.common import (
    ADMIN,
    CONFIG,
    EXIT_NOT_DONE,
    EXIT_TRY_AGAIN,
    JSON,
    Duration,
)

CONFIRM_FROM = 2
"""Bounces and removals of so many deliveries are confirmed by the person at the terminal."""
COUNTED = ("changed", "under_way", "unfit", "damaged")
"""Counters in the answer to a change."""


WORKER = click.option(
    "--worker", default=1, show_default=True, type=click.IntRange(1), metavar="K", help="The worker whose queue it is."
)


def selection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Options that select deliveries: any value of one option, all options together."""
    for option in (
        click.option("--newer", type=Duration(), help="Received within the last 10m, 2h, 1d."),
        click.option("--older", type=Duration(), help="Received before the last 10m, 2h, 1d."),
        click.option(
            "--state", "states", multiple=True, metavar="STATE", help="In this state: queued, claimed, deferred, held."
        ),
        click.option("--sender", "senders", multiple=True, metavar="SENDER", help="From this address, @domain, or <>."),
        click.option("--domain", "domains", multiple=True, metavar="DOMAIN", help="To a recipient in this domain."),
        click.option(
            "--class", "class_ids", multiple=True, metavar="CLASS", help="Of this class, see `smtpmesh routes`."
        ),
    ):
        command = option(command)
    return command


def queue_options(command: Callable[..., None]) -> Callable[..., None]:
    """Options of a list of the queue."""
    command = click.option(
        "--limit", default=100, show_default=True, type=click.IntRange(1, 10_000), help="Deliveries shown at most."
    )(command)
    for option in (JSON, ADMIN, CONFIG):
        command = option(command)
    return selection_options(command)


@click.group("queue", invoke_without_command=True)
@queue_options
@click.pass_context
def queue_group(context: click.Context, /, **values: Any) -> None:
    """List waiting mail, or change it with one of the commands below.

    The list has totals for each class, then the oldest deliveries and why each of them waits. Options select
    deliveries; values of the same option are alternatives.
    """
    if context.invoked_subcommand is None:
        _show_queue(**values)
    else:  # options may stand before or after the second word
        context.default_map = dict.fromkeys(("list", "show"), values)


@queue_group.command("list")
@queue_options
def queue_list(**values: Any) -> None:
    """List waiting mail, like `queue` alone."""
    _show_queue(**values)


@queue_group.command("show")
@click.argument("queue_id")
@CONFIG
@ADMIN
@JSON
def queue_show(queue_id: str, config: Path, admin: str | None, as_json: bool) -> None:
    """Show one message: its recipients and its history on this node."""
    show_found(config, admin, as_json, "GetMessage", {"queue_id": queue_id}, show_message)


@queue_group.command("shape")
@click.option("--by", type=click.Choice(["recipient", "sender", "class"]), default="recipient", show_default=True)
@click.option(
    "--state", "states", multiple=True, metavar="STATE", help="In this state: queued, claimed, deferred, held."
)
@click.option("--limit", default=50, show_default=True, type=click.IntRange(1, 10_000), help="Rows shown at most.")
@CONFIG
@ADMIN
@JSON
def queue_shape(by: str, states: tuple[str, ...], limit: int, config: Path, admin: str | None, as_json: bool) -> None:
    """Count waiting mail by domain and age, the largest domains first."""
    show_all(config, admin, as_json, "GetShape", {"by": by, "states": list(states), "limit": limit}, show_shape)


@click.command("why")
@click.argument("queue_id", metavar="QUEUE-ID")
@CONFIG
@ADMIN
@JSON
def why(queue_id: str, config: Path, admin: str | None, as_json: bool) -> None:
    """Explain why a message is still in the queue.

    Shows the reason, what happens next, and what each next hop would need to take the message.
    """
    show_found(config, admin, as_json, "Why", {"queue_id": queue_id}, show_reasons)


def _show_queue(config: Path, admin: str | None, as_json: bool, limit: int, **selection: Any) -> None:
    request = {"selection": _build_selection((), **selection), "limit": limit, "recipients_max": 0 if as_json else 1}
    show_answers(ask_all(config, admin, lambda client: _list_queue(client, request)), as_json, show_queue)


def _list_queue(client: Any, request: dict[str, Any]) -> Any:
    """All pages as one answer."""
    whole = page = client.call("GetQueue", request)
    while page.after_id and len(whole.deliveries) < request["limit"]:
        after = {"after_id": page.after_id, "after_copy": page.after_copy}
        page = client.call("GetQueue", request | after | {"limit": request["limit"] - len(whole.deliveries)})
        whole.deliveries.extend(page.deliveries)
        whole.after_id, whole.after_copy = page.after_id, page.after_copy
    return whole


def _build_selection(
    queue_ids: tuple[str, ...],
    *,
    class_ids: tuple[str, ...],
    domains: tuple[str, ...],
    senders: tuple[str, ...],
    states: tuple[str, ...],
    older: float | None,
    newer: float | None,
) -> dict[str, Any]:
    return {
        "queue_ids": list(queue_ids),
        "class_ids": list(class_ids),
        "domains": list(domains),
        "senders": list(senders),
        "states": list(states),
        "older_s": older or 0.0,
        "younger_s": newer or 0.0,
    }


@queue_group.command("repair")
@click.option("--check", "only_check", is_flag=True, help="Only report what is wrong.")
@click.option("--force", is_flag=True, help="Rebuild the database although nothing seems wrong.")
@WORKER
@CONFIG
def queue_repair(only_check: bool, force: bool, worker: int, config: Path) -> None:
    """Rebuild a damaged queue while the node is stopped.

    All mail that can be read is kept. The old database goes to a folder beside the new one, with a report. Mail that
    may have been delivered already is held.
    """
    from smtp_edge.cli.mail.offline import repair_queue

    repair_queue(config, worker, only_check=only_check, force=force)


@queue_group.command("export")
@click.argument("file", type=click.Path(path_type=Path))
@WORKER
@CONFIG
def queue_export(file: Path, worker: int, config: Path) -> None:
    """Move all undelivered mail from the queue to a new FILE while the node is stopped."""
    from smtp_edge.cli.mail.offline import export_queue

    export_queue(config, worker, file)


@queue_group.command("import")
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@WORKER
@CONFIG
def queue_import(file: Path, worker: int, config: Path) -> None:
    """Add the mail of an exported FILE to the queue while the node is stopped.

    Its state, age and attempts stay as they are. Mail that the queue has already is not added again.
    """
    from smtp_edge.cli.mail.offline import import_queue

    import_queue(config, worker, file)


# -- changes -----------------------------------------------------------------------------------------------------------


def change_options(command: Callable[..., None]) -> Callable[..., None]:
    """Options of every change."""
    for option in (
        click.option("--reason", default="", help="Kept in the message's history; a bounce shows it to the sender."),
        click.option("--dry-run", is_flag=True, help="Only count the deliveries that would change."),
        click.option("--all", "everything", is_flag=True, help="Change everything, if no option selects deliveries."),
        JSON,
        ADMIN,
        CONFIG,
    ):
        command = option(command)
    return click.argument("queue_ids", metavar="[QUEUE-ID]...", nargs=-1)(selection_options(command))


@queue_group.command("hold")
@change_options
def queue_hold(**values: Any) -> None:
    """Stop delivery attempts until `queue release`."""
    _change("hold", **values)


@queue_group.command("release")
@change_options
def queue_release(**values: Any) -> None:
    """Deliver held mail now.

    Name damaged deliveries by their ids: they are read once more.
    """
    _change("release", **values)


@queue_group.command("retry")
@change_options
def queue_retry(**values: Any) -> None:
    """Try deferred mail again now.

    Its number of attempts is kept. Name damaged deliveries by their ids: they are read once more.
    """
    _change("retry", **values)


YES = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@queue_group.command("bounce")
@YES
@change_options
def queue_bounce(yes: bool, **values: Any) -> None:
    """Return mail to its senders as undeliverable."""
    _change("bounce", confirm=not yes, **values)


@queue_group.command("remove")
@YES
@change_options
def queue_remove(yes: bool, **values: Any) -> None:
    """Delete mail without a report to its senders.

    The history keeps who did it. Name damaged deliveries by their ids.
    """
    _change("remove", confirm=not yes, **values)


@queue_group.command("move")
@click.option("--to-class", default="", metavar="CLASS", help="Use the exits of another class: a route, mx:DOMAIN.")
@click.option("--to-node", default="", metavar="NODE", help="Hand it to another node, with its age and attempts.")
@change_options
def queue_move(to_class: str, to_node: str, **values: Any) -> None:
    """Send mail another way: to other exits, or through another node.

    Mail stays here unchanged if the other node does not accept it, if it has passed that node before, or if another
    next hop may have it already.
    """
    if bool(to_class) == bool(to_node):
        raise click.UsageError("say where to send it: --to-class or --to-node")
    _change("move", extra={"to_class": to_class, "to_node": to_node}, **values)


def _change(
    action: str,
    *,
    queue_ids: tuple[str, ...],
    config: Path,
    admin: str | None,
    as_json: bool,
    everything: bool,
    dry_run: bool,
    reason: str,
    confirm: bool = False,
    extra: dict[str, str] | None = None,
    **selection: Any,
) -> None:
    request: dict[str, Any] = {
        "action": action,
        "selection": _build_selection(queue_ids, **selection),
        "all": everything,
        "reason": reason,
        **(extra or {}),
    }
    if confirm and not dry_run and is_interactive():
        planned = drop_absent(ask_all(config, admin, lambda client: _change_all(client, request | {"dry_run": True})))
        exit_on_failure(planned)
        _confirm(action, sum(answer.value["changed"] for answer in planned))
    answers = drop_absent(ask_all(config, admin, lambda client: _change_all(client, request | {"dry_run": dry_run})))
    done = [answer.value for answer in answers if answer.value is not None]
    if done:
        _print_changes(action, done, dry_run=dry_run, as_json=as_json)
    exit_on_failure(answers)
    _end(done)


def _change_all(client: Any, request: dict[str, Any]) -> dict[str, Any]:
    """Make a change page by page; the sums of all pages."""
    done: dict[str, Any] = dict.fromkeys(COUNTED, 0) | {"queue_ids": []}
    after: dict[str, Any] = {}
    while True:
        answer = client.call("ChangeQueue", request | after)
        for name in COUNTED:
            done[name] += getattr(answer, name)
        done["queue_ids"] += answer.queue_ids
        done["node_name"] = answer.node_name
        if not answer.after_id:
            return done
        after = {"after_id": answer.after_id, "after_copy": answer.after_copy}


def is_interactive() -> bool:
    """True if somebody at a terminal can answer a question."""
    return sys.stdin.isatty()


def _confirm(action: str, count: int) -> None:
    if count >= CONFIRM_FROM:
        click.confirm(f"{action} {count} deliveries?", abort=True, err=True)


def _print_changes(action: str, done: list[dict[str, Any]], *, dry_run: bool, as_json: bool) -> None:
    """One line for each worker that changed something; if none did, one line all the same."""
    if as_json:
        import json

        whole: dict[str, Any] = {"workers": {item["node_name"]: item for item in done}}
        click.echo(
            json.dumps({"action": action, "dry_run": dry_run} | (done[0] if len(done) == 1 else whole), indent=2)
        )
        return
    busy = [item for item in done if any(item[name] for name in COUNTED)]
    for item in busy or done[:1]:
        click.echo(show_done(action, item, dry_run=dry_run))


def _end(done: list[dict[str, Any]]) -> None:
    if any(item["under_way"] for item in done):
        sys.exit(EXIT_TRY_AGAIN)
    if not any(item["changed"] + item["damaged"] for item in done):
        sys.exit(EXIT_NOT_DONE)
