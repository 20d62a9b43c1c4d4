"""Counts the mail that is left in the PostgreSQL queue of a dead node."""

from dataclasses import dataclass

from gossip.linkstate import WaitingMail
from smtp_edge.core.queue.sql.schema.connection import Connection
from smtp_edge.core.queue.sql.schema.wait_rows import OPEN_STATES
from smtp_edge.features.postgres.tables import quote


@dataclass(frozen=True, slots=True)
class DeadQueue:
    """One count of the queue of a dead node."""

    heartbeat: int
    """The node's heartbeat counter. Once that changes, the node has come back, and the count is out of date."""
    messages_count: int
    """The undelivered messages that the node had when it died, including those that have been taken over."""
    waiting: tuple[WaitingMail, ...]
    """The deliveries that were still in the queue, including held ones."""

    def find_left(self, taken_count: int) -> tuple[WaitingMail, ...]:
        """Return the mail that was counted, or none if `taken_count` shows that all has been taken over by now."""
        return self.waiting if taken_count < self.messages_count else ()


def count_dead_queue(connection: Connection, relay: str) -> DeadQueue | None:
    """Count the mail of a dead node. Return None if the node has come back."""
    schema = quote(relay)
    row = connection.execute(
        f"SELECT r.counter, (SELECT count(*) FROM {schema}.entry WHERE finished_at IS NULL)"
        " + (SELECT coalesce(sum(t.messages), 0) FROM _smtpmesh.takeover t WHERE t.name = r.name)::int8"
        f" FROM _smtpmesh.relay r, {schema}.writer WHERE r.name = ? AND ended_by != ''",
        (relay,),
    ).fetchone()
    if row is None:
        return None
    heartbeat, messages_count = row
    classes = connection.execute(
        "SELECT d.class_id, count(*), min(d.received_at) / 1000000"
        f" FROM {schema}.entry e JOIN {schema}.delivery d USING (queue_id)"
        " WHERE e.finished_at IS NULL AND d.state = ANY(?) GROUP BY 1 ORDER BY 1",
        (list(OPEN_STATES),),
    ).fetchall()
    return DeadQueue(heartbeat, messages_count, tuple(WaitingMail(*columns) for columns in classes))
