"""Fills a mailing list without the mail that subscribing takes."""

import uuid
from collections.abc import Iterable

from smtp_edge.features.builtin_sinks.lists.store import Effect, State, Store


def add_members(store: Store, list_id: str, addresses: Iterable[str], now: float) -> None:
    """Add several members to a list in one transaction, skipping existing ones."""

    def add(state: State) -> list[Effect]:
        for address in addresses:
            state._run(
                "INSERT OR IGNORE INTO members VALUES (?, ?, ?, ?, NULL)",
                list_id,
                state.find_key(address),
                address,
                now,
            )
        return []

    store.change(list_id, uuid.uuid4().hex, now, add)
