"""The output of `find --archive`: for each delivered message, its file in this node's archive and its recipients."""

from __future__ import annotations

import math
import shlex
from collections import Counter
from collections.abc import Collection, Iterator
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from router.hop_ids import name_provider
from smtp_edge.cli.shared.common import EXIT_NOT_DONE, fail
from smtp_edge.cli.shared.tables import count_of
from smtp_edge.tools.archive_files import ArchiveFolder

if TYPE_CHECKING:
    from smtp_edge.admin.client.search import Findings
    from smtpmesh.admin.v1 import admin_pb2 as pb


def print_archived(findings: Findings, wanted: pb.MailFilter, folder: Path, own_names: Collection[str]) -> bool:
    """Print a line for `xargs` for each message that a worker in `own_names` has accepted.

    Return False if the list is incomplete. Standard error then says why.
    """
    archive = ArchiveFolder(folder.absolute())
    elsewhere: Counter[str] = Counter()
    gaps = ["there is more mail; raise --limit"] if findings.before else []
    for message in findings.messages:
        first = message.first
        recipients = list(dict.fromkeys(_list_delivered(message, wanted)))
        if not recipients:
            continue
        if first.node_name not in own_names:
            elsewhere[first.node_name] += 1
            continue
        received_at = datetime.fromisoformat(first.received_at)
        try:
            file = archive.take(received_at, first.message_id, first.sender, first.recipients)
        except OSError as error:
            fail(f"{error.filename}: {error.strerror}", EXIT_NOT_DONE)
        if file is None:
            gaps.append(f"{message.id} from <{first.sender}> to {', '.join(recipients)} is not in this archive")
        else:
            click.echo(shlex.join([str(file), "--", *recipients]))
    for text in gaps:
        click.echo(f"smtpmesh: {text}", err=True)
    for node, count in elsewhere.items():
        click.echo(f"smtpmesh: {node} has accepted {count_of(count, 'such message')}; run this there too", err=True)
    return not gaps


def _list_delivered(message: pb.FoundMessage, wanted: pb.MailFilter) -> Iterator[str]:
    """Yield the recipients that one of the wanted smart hosts has taken in the wanted period, and not bounced since.

    The history tells the attempts of a message apart by their replies. Where that leaves the time open, the recipients
    are yielded, because a second copy does less harm than none.
    """
    hosts = {name.lower() for name in wanted.exits}
    for record in message.records:
        received_s = datetime.fromisoformat(record.received_at).timestamp()
        replies = Counter((outcome.hop, outcome.reply) for outcome in record.outcomes)
        for outcome in record.outcomes:
            if outcome.status != "delivered" or name_provider(outcome.hop).lower() not in hosts:
                continue
            has_time = outcome.delay_s > 0 and replies[outcome.hop, outcome.reply] == 1
            is_in_period = wanted.since_unix_s <= received_s + outcome.delay_s <= (wanted.until_unix_s or math.inf)
            if is_in_period or not has_time:
                yield from outcome.recipients
