"""The `suppression` commands, which list, add and remove the addresses that get no mail."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, BinaryIO

import click

from smtp_edge.admin import messages as pb
from smtp_edge.admin.client.answers import list_values
from smtp_edge.cli.mail.finding import MINUTES, show_time
from smtp_edge.cli.shared.all_nodes import CALL, Caller, exit_on_failure
from smtp_edge.cli.shared.common import EXIT_NOT_DONE, Duration, combine, to_json_object
from smtp_edge.cli.shared.tables import count_of, table
from smtp_edge.config.text_files import decode_text, drop_invisible

if TYPE_CHECKING:
    from smtp_edge.admin.client.node_client import NodeClient

CALL_ADDRESSES_MAX = 1000
"""The most addresses that a node takes in one call."""
ADDRESSES = combine(
    click.argument("addresses", nargs=-1),
    click.option(
        "--file", type=click.File("rb"), help="A list or CSV file with an address on each line; - is the input."
    ),
)


@click.group("suppression")
def suppression_group() -> None:
    """List, add and remove the addresses that get no mail.

    Mail to such an address bounces without being offered to a provider. All nodes share the list, which needs the
    section [feedback].
    """


@suppression_group.command("list")
@click.argument("text", default="")
@click.option("--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="How many to show.")
@CALL
def list_addresses(text: str, limit: int, caller: Caller) -> None:
    """Show the newest suppressed addresses, or those that contain TEXT."""
    request = pb.ListSuppressedRequest(containing=text, count_max=limit)
    caller.show_one(lambda client: client.ListSuppressed(request), partial(_describe_list, text))


@suppression_group.command()
@ADDRESSES
@click.option("--for", "for_s", type=Duration(), help="For how long, such as 90d. The default is feedback.suppress_s.")
@click.option("--reason", default="", help="A note for the list.")
@CALL
def add(addresses: Sequence[str], file: BinaryIO | None, for_s: float | None, reason: str, caller: Caller) -> None:
    """Let no mail go to ADDRESSES."""

    def ask(some: Sequence[str], client: NodeClient) -> pb.SuppressResponse:
        return client.Suppress(pb.SuppressRequest(addresses=some, for_s=for_s or 0, reason=reason))

    _change(caller, _collect(addresses, file), ask, "suppressed")


@suppression_group.command()
@ADDRESSES
@CALL
def remove(addresses: Sequence[str], file: BinaryIO | None, caller: Caller) -> None:
    """Let ADDRESSES get mail again.

    Mail that has bounced meanwhile is not sent again. The provider may have a list of its own.
    """

    def ask(some: Sequence[str], client: NodeClient) -> pb.SuppressResponse:
        return client.Unsuppress(pb.SuppressRequest(addresses=some))

    if not _change(caller, _collect(addresses, file), ask, "removed from the list"):
        sys.exit(EXIT_NOT_DONE)


def _collect(addresses: Sequence[str], file: BinaryIO | None) -> list[str]:
    """Return the addresses of the command line and of a file."""
    given = (drop_invisible(address)[0].strip().strip(",;") for address in addresses)
    try:
        listed = parse_addresses(decode_text(file.read())) if file is not None else []
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--file") from None
    collected = [address.encode(errors="replace").decode() for address in (*given, *listed)]
    if not collected:
        raise click.UsageError("name an address, or a --file with addresses")
    return collected


def parse_addresses(text: str) -> list[str]:
    """Return the first address on each line of a list or a CSV export, which may have a title. Raises ValueError."""
    from smtp_edge.config.tables import split_fields

    rows = (split_fields(drop_invisible(line)[0]) for line in text.splitlines())
    numbered = [(number, fields) for number, fields in enumerate(rows, 1) if fields]
    addresses = []
    for number, fields in numbered:
        address = next((field for field in fields if "@" in field), None)
        if address is not None:
            addresses.append(address)
        elif number != numbered[0][0]:
            raise ValueError(f"line {number} has no address")
    return addresses


def _change(
    caller: Caller, addresses: Sequence[str], ask: Callable[[Sequence[str], NodeClient], pb.SuppressResponse], done: str
) -> int:
    """Give the addresses to one node, which tells the others. Print and return the number of changed entries."""
    changed = 0
    for start in range(0, len(addresses), CALL_ADDRESSES_MAX):
        answers = caller.ask_first(partial(ask, addresses[start : start + CALL_ADDRESSES_MAX]))
        if changed and not list_values(answers):
            click.echo(f"smtpmesh: stopped after {count_of(changed, 'address', 'addresses')} {done}", err=True)
        exit_on_failure(answers)
        changed += sum(answer.changed for answer in list_values(answers))
    summary = f"{count_of(changed, 'address', 'addresses')} {done}"
    click.echo(to_json_object({"changed": changed}) if caller.as_json else summary)
    return changed


def _describe_list(text: str, answer: pb.ListSuppressedResponse) -> str:
    if not answer.has_feedback:
        return "no address is suppressed, because there is no section [feedback]"
    if not answer.addresses:
        return f"no suppressed address contains {text!r}" if text else "no address is suppressed"
    rows = [
        (item.address, _show(item.since_unix_s), _show(item.until_unix_s), item.origin, item.by, item.reason)
        for item in answer.addresses
    ]
    listed = table(("address", "since", "until", "origin", "by", "reason"), rows)
    return listed if answer.count == len(rows) else f"{listed}\n\nThese are the newest {len(rows)} of {answer.count}."


def _show(unix_s: float) -> str:
    return show_time(datetime.fromtimestamp(unix_s, UTC), MINUTES)
