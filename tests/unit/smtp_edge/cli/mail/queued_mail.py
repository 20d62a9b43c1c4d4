"""Puts mail into the queue of a served view, and reads its state."""

from datetime import UTC, datetime, timedelta
from typing import Any

from smtp_edge.core.queue.entry import NewEntry
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.core.queue.builders import build_new


def put(served: Served, *class_ids: str, age: timedelta = timedelta(), **fields: Any) -> NewEntry:
    """Store a message with one delivery for each class."""
    new = build_new(*class_ids, received_at=datetime.now(UTC) - age, **fields)
    served.run(served.view.store.put(new, claim=False))
    return new


def state(served: Served, queue_id: str) -> str:
    history = served.run(served.view.store.history(queue_id))
    assert history is not None
    return history.deliveries[0].state.value
