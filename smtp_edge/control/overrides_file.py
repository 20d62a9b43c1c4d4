"""Saves an operator's drains and pinned routes in a file, so that they survive a restart.

The file is a small JSON document in data_dir, and is replaced as a whole. If it cannot be read, the node does not
start: a node that forgot its drain would accept mail while its operator switches it off.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

from gossip.durable_file import replace_file
from smtp_edge.base.monitoring.error_text import describe_error

FILE = "orders.json"
FORMAT = 1
T = TypeVar("T")


class OrdersError(Exception):
    """The file of stored drains and pins cannot be read or written; `str()` says why, and what to do."""


@dataclass(frozen=True, slots=True)
class OverrideOrder:
    """Records which operator ordered a drain, and when."""

    at: datetime
    """The time at which the operator gave the order, in UTC."""
    by: str


@dataclass(frozen=True, slots=True)
class PinOrder:
    """An order that all mail of a class goes through one next hop until `until_at`."""

    hop: str
    """The id of the next hop through which all mail of the class is sent."""
    until_at: datetime
    """The time at which the pin expires, in UTC."""
    order: OverrideOrder


@dataclass(frozen=True, slots=True)
class StoredOverrides:
    """The drains and pinned routes that are in effect on a node. The methods return changed copies."""

    drain: OverrideOrder | None = None
    """The order to drain this node, or None if it is not being drained."""
    hosts: Mapping[str, OverrideOrder] = field(default_factory=dict)
    """Drained smart hosts, by name."""
    pins: Mapping[str, PinOrder] = field(default_factory=dict)
    """For each pinned class id, the order that sends all its mail through one next hop."""

    def with_drain(self, order: OverrideOrder | None) -> StoredOverrides:
        """Return a copy in which the drain of this node is set, or removed if `order` is None."""
        return replace(self, drain=order)

    def with_host(self, name: str, order: OverrideOrder | None) -> StoredOverrides:
        """Return a copy in which the drain of a smart host is set, or removed if `order` is None."""
        return replace(self, hosts=_with(self.hosts, name, order))

    def with_pin(self, class_id: str, pin: PinOrder | None) -> StoredOverrides:
        """Return a copy in which the pin of a class is set, or removed if `pin` is None."""
        return replace(self, pins=_with(self.pins, class_id, pin))

    def find_expired(self, at: datetime) -> list[str]:
        """Return the classes whose pins have expired."""
        return [class_id for class_id, pin in self.pins.items() if at >= pin.until_at]


def load_orders(path: Path) -> StoredOverrides:
    """Read the stored overrides. A missing file means that there are none. Raises OrdersError."""
    try:
        text = path.read_text("utf-8")
    except FileNotFoundError:
        return StoredOverrides()
    except (OSError, UnicodeDecodeError) as error:
        raise OrdersError(f"{path} cannot be read: {error}") from error
    try:
        return _decode(json.loads(text))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        text = f"{path} is damaged ({describe_error(error)}); remove it, then repeat the drains and pins of this node"
        raise OrdersError(text) from error


def save_orders(path: Path, orders: StoredOverrides) -> None:
    """Write the overrides to stable storage. Raises OrdersError, and then the file is unchanged."""
    content = json.dumps(_encode(orders), indent=1).encode("utf-8")
    try:
        replace_file(path, content, mode=0o600)
    except OSError as error:
        raise OrdersError(f"{path} cannot be written: {error.strerror}; nothing was changed") from error


def _with(known: Mapping[str, T], name: str, value: T | None) -> dict[str, T]:
    rest = {key: item for key, item in known.items() if key != name}
    return rest if value is None else {**rest, name: value}


# -- as JSON -----------------------------------------------------------------------------------------------------------


def _encode(orders: StoredOverrides) -> dict[str, Any]:
    return {
        "format": FORMAT,
        "drain": _encode_order(orders.drain) if orders.drain is not None else None,
        "hosts": {name: _encode_order(order) for name, order in sorted(orders.hosts.items())},
        "pins": {
            class_id: {"hop": pin.hop, "until": pin.until_at.isoformat(), **_encode_order(pin.order)}
            for class_id, pin in sorted(orders.pins.items())
        },
    }


def _encode_order(order: OverrideOrder) -> dict[str, str]:
    return {"at": order.at.isoformat(), "by": order.by}


def _decode(found: Any) -> StoredOverrides:
    if found["format"] != FORMAT:
        raise ValueError(f"format {found['format']} is another release's")
    return StoredOverrides(
        _decode_order(found["drain"]) if found["drain"] is not None else None,
        _decode_all(found["hosts"], _decode_order),
        _decode_all(found["pins"], _decode_pin),
    )


def _decode_all(found: Any, decode: Callable[[Any], T]) -> dict[str, T]:
    return {str(name): decode(item) for name, item in found.items()}


def _decode_order(found: Any) -> OverrideOrder:
    return OverrideOrder(_decode_time(found["at"]), str(found["by"]))


def _decode_pin(found: Any) -> PinOrder:
    return PinOrder(str(found["hop"]), _decode_time(found["until"]), _decode_order(found))


def _decode_time(text: str) -> datetime:
    at = datetime.fromisoformat(text)
    if at.tzinfo is None:
        raise ValueError(f"{text} names no zone")
    return at.astimezone(UTC)
