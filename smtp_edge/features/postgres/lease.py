"""Keeps a node's heartbeat going in a shared PostgreSQL database, and declares nodes dead whose heartbeat stops.

A node is declared dead when its counter has stood still for `DEAD_S`; or at once if gossip has lost it and its session
with the database is over, too. Neither alone is enough for haste: after a failover of the database every session is
over, and a broken network between two nodes says nothing about their mail. The declaration sets `ended_by` in the
node's table `writer`, so that its next commit is refused.

If the declaration was wrong, nothing is lost: the node notices at its next commit, and goes on with what is left.
"""

import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping

import structlog

from smtp_edge.features.postgres.connection import PostgresConnection, find_sessions, is_away
from smtp_edge.features.postgres.heartbeats import BEAT_S, DEAD_S, SURE_S, Heartbeats
from smtp_edge.features.postgres.tables import quote

log = structlog.get_logger()

SUSPECT_LOOK_S = 0.1
"""The shortened pause between readings of the heartbeat counters while gossip reports a node as unreachable."""
AGAIN_S = 10.0
"""The time after which a dead node's queue is checked for mail again, in case a takeover was left unfinished."""
STOP_S = 2.0
"""How long a stopping process waits for the heartbeat thread to finish its current query."""
RECONNECT_S = 8.0
"""After losing its connection, a node declares nobody dead until it has had a new one for this long.

The others have probably lost theirs too, and may wait for a timeout of the former primary.
"""
LAPSE_S = 5.0
"""A heartbeat that has been unconfirmed for this long is a fault."""
RAISE = """UPDATE _smtpmesh.relay SET counter = counter + 1 WHERE name = ?
 AND EXISTS (SELECT 1 FROM writer WHERE incarnation = ? AND ended_by = '')"""
READ = """SELECT r.name, r.counter, t.heir, t.messages FROM _smtpmesh.relay r
 LEFT JOIN _smtpmesh.takeover t ON t.name = r.name ORDER BY r.name, t.heir"""


class PostgresLease:
    """A thread that increments this node's heartbeat counter in the database, and watches those of the others.

    `on_dead` is called on that thread with the name of a dead node, and `on_error` after each failed round. The thread
    ends when `has_failed` returns True, so that other nodes take over the mail of a broken queue.
    """

    def __init__(
        self,
        connect: Callable[[], PostgresConnection],
        *,
        name: str,
        incarnation: str,
        on_dead: Callable[[str], None],
        on_error: Callable[[str], None],
        has_failed: Callable[[], bool],
    ) -> None:
        self._on_error = on_error
        self._has_failed = has_failed
        self._connect = connect
        self._name = name
        self._incarnation = incarnation
        self._on_dead = on_dead
        self._connection: PostgresConnection | None = None
        self._heartbeats = Heartbeats()
        self._confirmed_at = time.monotonic()
        """The time at which the last successful update of the heartbeat counter was sent to the server."""
        self._started_at = math.inf
        self._suspects: dict[str, float] = {}
        """The nodes that gossip reports as unreachable, each with the time until which it is checked more often."""
        self._reported_at: dict[str, float] = {}
        """The dead nodes, each with the time at which `on_dead` was last called for it."""
        self._patience_s = 0.0
        """How long after `_opened_at` nobody is declared dead. It is `RECONNECT_S` once a connection has been lost."""
        self._opened_at = 0.0
        self._wake = threading.Event()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="queue-lease", daemon=True)
        self.heirs: Mapping[str, Mapping[str, int]] = {}
        """For each dead node, how many of its messages each other node has taken over."""
        self.counters: Mapping[str, int] = {}
        """The heartbeat counter of each node, as it was last read."""

    def start(self) -> None:
        self._started_at = time.monotonic()
        self._thread.start()

    def stop(self) -> None:
        """End the thread, and wait for it for at most `STOP_S`."""
        self._stopping = True
        self._wake.set()
        self._thread.join(STOP_S)

    def is_sure(self) -> bool:
        """Return True if no other node can have declared this node dead yet."""
        return time.monotonic() - self._confirmed_at < SURE_S

    def describe_lapse(self) -> str:
        """Return a sentence for the operator if no heartbeat was confirmed for `LAPSE_S`, or else an empty string."""
        if self._stopping or time.monotonic() - max(self._confirmed_at, self._started_at) < LAPSE_S:
            return ""
        return "the queue's database confirms no heartbeat of this node, so stored mail is not sent"

    def suspect(self, name: str) -> None:
        """Note that gossip reports a node as unreachable, and check at once whether its database session has ended."""
        self._suspects[name] = time.monotonic() + DEAD_S
        self._wake.set()

    # -- on the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Beat and watch until the store stops or fails. After an error, the next round opens a new connection."""
        failure = ""
        while not (self._stopping or self._has_failed()):
            try:
                self._look()
                failure = ""
            except Exception as error:  # also a bug: without this thread no stored mail would be sent again
                if is_away(error):  # the writer reports that
                    self._patience_s = RECONNECT_S
                else:
                    self._on_error(str(error))
                    if str(error) != failure:
                        failure = str(error)
                        # Event queue.lease_failed: This node could not renew its lease in the database, or check those
                        #   of the others.
                        log.error("queue.lease_failed", reason=failure)
                self._close()
            self._wake.wait(SUSPECT_LOOK_S if self._suspects else BEAT_S)
            self._wake.clear()
        self._close()

    def _close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()

    def _open(self) -> PostgresConnection:
        """Open a connection with asynchronous commits, which never wait for a standby.

        The counters only have to change, and the commit of a takeover makes the declaration before it durable too.
        """
        connection = self._connect()
        connection.execute("SET synchronous_commit = off")
        connection.execute("SET lock_timeout = 1000")
        return connection

    def _look(self) -> None:
        """Make one round: raise this node's counter, read those of all nodes, and judge each other node."""
        if self._connection is None:
            self._connection = self._open()
            self._opened_at = time.monotonic()
        connection = self._connection
        asked_at = time.monotonic()
        if connection.execute(RAISE, (self._name, self._incarnation)).rowcount == 1:
            self._confirmed_at = asked_at
        else:
            connection.demand_session(self._name)
        asked_at = time.monotonic()
        rows = connection.execute(READ).fetchall()
        now = time.monotonic()
        heirs: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for name, _, heir, messages in rows:
            if heir is not None:
                heirs[name][heir] = messages
        self.heirs = dict(heirs)
        self.counters = {name: counter for name, counter, _, _ in rows}
        still = self._heartbeats.look(self.counters, asked_at, now)
        for name, until in list(self._suspects.items()):
            if now >= until:
                del self._suspects[name]
        for name, still_s in still.items():
            if name != self._name and now - self._opened_at >= self._patience_s:
                self._judge(connection, name, still_s, now)

    def _judge(self, connection: PostgresConnection, name: str, still_s: float, now: float) -> None:
        """Declare a node dead, and call `on_dead`, if its heartbeat has been unchanged for too long (`still_s`).

        A node that gossip cannot reach is declared dead at once if it has no database session either.
        """
        if still_s < SUSPECT_LOOK_S:
            self._reported_at.pop(name, None)
            return
        if now - self._reported_at.get(name, -AGAIN_S) < AGAIN_S:
            return
        if still_s >= DEAD_S or (name in self._suspects and not find_sessions(connection, name)):
            self._reported_at[name] = now
            self._suspects.pop(name, None)
            if self._declare_dead(connection, name):
                self._on_dead(name)

    def _declare_dead(self, connection: PostgresConnection, name: str) -> bool:
        """Forbid all further commits of a node. Return False if the node has no queue any more.

        Nothing changes if the node has just raised its counter. A frozen process may be in the middle of a transaction
        that locks its row, so its session is ended first.
        """
        if connection.execute("SELECT to_regclass(?)", (f"{quote(name)}.writer",)).fetchone()[0] is None:
            connection.execute("DELETE FROM _smtpmesh.relay WHERE name = ?", (name,))
            return False
        same = "SELECT 1 FROM _smtpmesh.relay WHERE name = ? AND counter = ?"  # otherwise it has just restarted
        counted = name, self._heartbeats.counter(name)
        for pid in find_sessions(connection, name):
            connection.execute(f"SELECT pg_terminate_backend(?) WHERE EXISTS ({same})", (pid, *counted))
        ended = connection.execute(
            f"UPDATE {quote(name)}.writer SET ended_by = ? WHERE ended_by = '' AND EXISTS ({same})",
            (self._name, *counted),
        ).rowcount
        if ended:
            # Event queue.relay_dead: This node has declared another dead in the shared database, which then refuses
            #   that node's commits.
            log.warning("queue.relay_dead", relay=name)
        return True


def register(connection: PostgresConnection, name: str) -> None:
    """Record that a node has started or has come back, and reset the count of its messages that others took over."""
    connection.execute(
        "INSERT INTO _smtpmesh.relay AS r VALUES (?, 1) ON CONFLICT (name) DO UPDATE SET counter = r.counter + 1",
        (name,),
    )
    connection.execute("DELETE FROM _smtpmesh.takeover WHERE name = ?", (name,))
