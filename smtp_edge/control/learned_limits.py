"""Stores the limits that were learned from smart hosts, so that they survive a restart (`router.links.host_limits`).

They are kept in one small JSON file in data_dir. If the file cannot be read, the limits are learned again.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from pathlib import Path

import structlog

from gossip.durable_file import replace_file
from gossip.linkstate import LearnedRate, RevealedLimits
from router.engine import RoutingEngine

log = structlog.get_logger()

FILE = "limits.json"


class LearnedLimitsFile:
    """Saves the limits that this node has learned from smart hosts, so that they survive a restart.

    `apply` is called with the limits by hop id, at once and after each change.
    """

    def __init__(
        self,
        path: Path,
        engine: RoutingEngine,
        apply: Callable[[Mapping[str, RevealedLimits]], None],
        now: Callable[[], float],
    ) -> None:
        self._path, self._engine, self._apply = path, engine, apply
        self._writing: asyncio.Task[None] | None = None
        self._again = False
        engine.limits.recall(load_limits(path), now())
        apply(engine.limits.known())

    def note_change(self) -> None:
        """Apply the engine's current limits, and save them in the background."""
        self._apply(self._engine.limits.known())
        self._again = True
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._write())

    async def _write(self) -> None:
        while self._again:
            self._again = False
            try:
                await asyncio.to_thread(save_limits, self._path, self._engine.limits.known())
            except OSError as error:
                log.warning("limits.not_kept", path=str(self._path), reason=str(error))


def load_limits(path: Path) -> dict[str, RevealedLimits]:
    """Return the stored limits by hop id. A missing or damaged file gives an empty result."""
    try:
        found = json.loads(path.read_text("utf-8"))
        return {str(name): _decode(item) for name, item in found.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log.warning("limits.damaged", path=str(path), reason=repr(error))
        return {}


def save_limits(path: Path, known: Mapping[str, RevealedLimits]) -> None:
    """Replace the file. Raises OSError."""
    found = {name: _encode(limits) for name, limits in sorted(known.items())}
    replace_file(path, json.dumps(found, indent=1).encode(), mode=0o600)


def _encode(limits: RevealedLimits) -> dict[str, int]:
    rate = limits.rate
    return {
        "messages_per_minute": rate.per_minute,
        "finding": rate.finding,
        "confirmed": rate.confirmed,
        "connections_max": limits.connections_max,
        "recipients_max": limits.recipients_max,
    }


def _decode(found: Mapping[str, int]) -> RevealedLimits:
    rate = LearnedRate(int(found["messages_per_minute"]), int(found["finding"]), confirmed=int(found["confirmed"]))
    return RevealedLimits(rate, int(found["connections_max"]), int(found["recipients_max"]))
