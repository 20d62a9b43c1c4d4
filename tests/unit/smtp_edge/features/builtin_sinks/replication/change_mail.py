"""Builds changes of a replicated table, and delivers them to an applier as mail."""

import itertools
import json

from smtp_edge.features.builtin_sinks.replication.applier import Applier
from smtp_edge.features.builtin_sinks.replication.table_changes import build_message
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Quarantine
from tests.unit.smtp_edge.features.builtin_sinks.deliveries import build_delivery

SECRET = b"a secret of sixteen bytes"
_numbers = itertools.count()


def part(key: int, version: int, op: str = "upsert", **row: object) -> dict[str, object]:
    change: dict[str, object] = {"table": "parts", "key": key, "op": op, "version": version}
    return change | ({"row": row} if op == "upsert" else {})


async def apply(sink: Applier, *changes: object, key: str = "", to: str = "apply@b.replication") -> Reply | Quarantine:
    """Deliver a message with these changes, and return the answer. Without a `key`, each call is a new message."""
    message = build_message([json.dumps(change) for change in changes], {}, SECRET)
    delivery = await build_delivery(message, to, key=key or f"node/N{next(_numbers)}/0")
    (answer,) = await sink.deliver(delivery)
    return answer
