"""Saves an operator's drains and pinned routes in a file, so that they survive a restart.

The file is a small JSON document in data_dir, and is replaced as a whole. If it cannot be read, the node does not
start: a node that forgot its drain would accept mail while its operator switches it off.

The keys `hosts` and `pins` have what is in force. The key `facts` has the whole book of orders, stops of senders
included, so that a damaged journal loses none. Files from before 0.6.0 lack it.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from gossip.durable_file import replace_file
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.control.shared_facts.journal import Fact

FILE = "orders.json"
Instant = Annotated[datetime, msgspec.Meta(tz=True)]


class OrdersError(Exception):
    """The file of stored drains and pins cannot be read or written; `str()` says why, and what to do."""


class OverrideOrder(msgspec.Struct, frozen=True):
    """Records which operator ordered a drain, and when."""

    at: Instant
    by: str


class PinOrder(OverrideOrder, frozen=True):
    """An order that all mail of a class goes through the next hop with the id `hop`, until `until_at`."""

    hop: str
    until_at: Instant = msgspec.field(name="until")


class StoredOverrides(msgspec.Struct, frozen=True):
    """The drains and pinned routes that are in effect on a node. The methods return changed copies."""

    drain: OverrideOrder | None = None
    """The order to drain this node, or None if it is not being drained."""
    hosts: Mapping[str, OverrideOrder] = msgspec.field(default_factory=dict)
    """Drained smart hosts, by name."""
    pins: Mapping[str, PinOrder] = msgspec.field(default_factory=dict)
    """For each pinned class id, the order that sends all its mail through one next hop."""

    def with_drain(self, order: OverrideOrder | None) -> StoredOverrides:
        """Return a copy in which the drain of this node is set, or removed if `order` is None."""
        return replace(self, drain=order)

    def find_expired(self, at: datetime) -> list[str]:
        """Return the classes whose pins have expired."""
        return [class_id for class_id, pin in self.pins.items() if at >= pin.until_at]


class _File(StoredOverrides, frozen=True, kw_only=True):
    format: Literal[1]
    facts: list[Fact] | None = None


def load_file(path: Path) -> tuple[StoredOverrides, list[Fact] | None]:
    """Read the overrides and their facts, which are None if a release before 0.6.0 has written. Raises OrdersError."""
    try:
        text = path.read_text("utf-8")
    except FileNotFoundError:
        return StoredOverrides(), []
    except (OSError, UnicodeDecodeError) as error:
        raise OrdersError(f"{path} cannot be read: {error}") from error
    try:
        stored = msgspec.convert(json.loads(text), _File)
    except (ValueError, msgspec.ValidationError) as error:
        text = f"{path} is damaged ({describe_error(error)}); remove it, then repeat the drains and pins of this node"
        raise OrdersError(text) from error
    return StoredOverrides(stored.drain, stored.hosts, stored.pins), stored.facts


def save_orders(path: Path, orders: StoredOverrides, facts: Sequence[Fact] | None = None) -> None:
    """Write the overrides to stable storage. Raises OrdersError, and then the file is unchanged."""
    document = {"format": 1, **msgspec.to_builtins(orders, builtin_types=[datetime])}
    if facts is not None:
        document["facts"] = facts
    content = json.dumps(document, indent=1, default=datetime.isoformat).encode("utf-8")
    try:
        replace_file(path, content, mode=0o600)
    except OSError as error:
        raise OrdersError(f"{path} cannot be written: {error.strerror}; nothing was changed") from error
