"""The demo's second scene: a database table is replicated by mail from node A to node B, despite failures.

    A  has the table; its `replicate` sink sends the changes to apply@b.replication
    B  has the copy; its `applier` sink applies each change once
    C  is a node between them

10,000 random changes are made on A. Meanwhile node A is killed (kill -9), all links between the nodes are cut for a
few seconds, and node B is killed. Then 500 changes are marked as unsent, as a kill at the worst moment would leave
them. At the end the two tables are compared row by row. A trigger on the copy records every write, which shows that no
change was applied twice.

Both databases are SQLite. For PostgreSQL only the setting `database` would differ.
"""

import json
import random
import secrets
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from smtp_edge.testing.admin_calls import AdminCalls, await_relays
from smtp_edge.testing.cluster import Relay
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.cluster import Cluster
from smtp_edge.tools.demo.cuttable_links import CuttableLinks, link_relays
from smtp_edge.tools.demo.screen import Screen

CHANGES = 10_000
"""The number of changes that the scene makes to the source table."""
CHANGES_PER_S = 800
"""The rate at which the changes are made."""
BATCH = 10
"""The largest number of database changes that the replication demo puts into one message."""
KEYS = 1000
"""The number of different rows. It is far below `CHANGES`, so that changes of one row can overtake each other."""
TRANSACTION = 20
"""The number of changes that are made to the source table in one transaction."""
KILL_A_AT = 0.25
"""The fraction of all changes after which node A is killed."""
CUT_AT = 0.5
"""The fraction of all changes after which the links are cut."""
KILL_B_AT = 0.75
"""The fraction of all changes after which node B is killed."""
DOWN_S = 1.0
"""The time until a killed node is started again."""
CUT_S = 4.0
"""How long the links stay cut."""
AGAIN = 500
"""The number of database changes that the replication demo marks as unsent, so that they are sent twice."""
DRAIN_MAX_S = 180.0
"""How long the demo waits after the last change until all changes are sent and applied."""
LOCK_S = 30.0
"""How long the demo waits for a database that a node has locked."""
SEED = 7
"""The seed of the random changes, so that every run makes the same ones."""

COLUMNS = '{ id = "integer", name = "text", price = "number" }'
SHARED = """
[queue]
retry_first_s = 1
retry_factor = 1
retry_max_s = 1
"""
SENDING = """
[[sink]]
use = "replicate"
with = {{ database = "sqlite:{path}", to = "apply@b.replication", sender = "owner@a.replication", batch_max = {batch},\
 secret_file = "{secret}", poll_s = 0.05, tables = {{ parts = {{ key = "id", columns = {columns} }} }} }}
[[smart_host]]
name = "apply"
elsewhere = true
"""
APPLYING = """
[[sink]]
name = "apply"
use = "applier"
with = {{ database = "sqlite:{path}", secret_file = "{secret}",\
 tables = {{ parts = {{ key = "id", columns = {columns} }} }} }}
[[smart_host]]
name = "apply"
sink = "apply"
connections_max = 4
"""
BETWEEN = """
[[smart_host]]
name = "apply"
elsewhere = true
"""
TABLE = "CREATE TABLE parts (id INTEGER PRIMARY KEY, name TEXT NOT NULL, price REAL)"
EFFECTS = """
CREATE TABLE effects (name TEXT);
CREATE TRIGGER note_insert AFTER INSERT ON parts BEGIN INSERT INTO effects VALUES (NEW.name); END;
CREATE TRIGGER note_update AFTER UPDATE ON parts BEGIN INSERT INTO effects VALUES (NEW.name); END;
"""
UPSERT = """
INSERT INTO parts VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE SET name = excluded.name, price = excluded.price
"""
SEND_AGAIN = """
UPDATE smtpmesh_outbox SET sent_at = NULL
WHERE id IN (SELECT id FROM smtpmesh_outbox WHERE sent_at IS NOT NULL ORDER BY id DESC LIMIT ?)
"""


@dataclass(frozen=True, slots=True)
class Account:
    """The result of the replication demo: counts of messages and changes, and whether the two tables are equal."""

    changes_made: int
    changes_unsent: int
    messages_sent: int
    """The number of messages that node A logged as sent. A kill may leave one out."""
    messages_applied: int
    """The number of distinct messages that node B applied."""
    messages_repeated: int
    """The number of messages that arrived again and were ignored."""
    changes_applied: int
    changes_stale: int
    """The number of changes that were skipped because they were sent twice or a newer one had arrived first."""
    effects: int
    """The number of inserts and updates in the copy of the table."""
    effects_doubled: int
    rows: int
    rows_different: int
    waiting: int
    """The number of messages left in the nodes' queues."""
    seconds: float

    @property
    def changes_sent_again(self) -> int:
        """The number of changes that node A sent more than once."""
        return self.changes_applied + self.changes_stale - self.changes_made

    @property
    def balanced(self) -> bool:
        """True if the tables are equal, nothing is left to send, and no change was applied twice."""
        left = self.changes_unsent, self.waiting, self.rows_different, self.effects_doubled
        return not any(left) and self.changes_sent_again >= 0

    def lines(self) -> list[str]:
        """Format the comparison as lines for the terminal."""
        overtaken = self.changes_stale - self.changes_sent_again
        equal = "equal" if not self.rows_different else "NOT EQUAL"
        return [
            f"changes made on A       {self.changes_made:7,}   not sent {self.changes_unsent}",
            f"messages sent by A      {self.messages_sent:7,}   left in queues {self.waiting}",
            f"messages applied on B   {self.messages_applied:7,}   came again, dropped {self.messages_repeated}",
            f"changes applied on B    {self.changes_applied:7,}   sent again, dropped {self.changes_sent_again:,}",
            f"changes overtaken       {overtaken:7,}   a newer one of the same row was there before",
            f"rows written on B       {self.effects:7,}   by the same change twice {self.effects_doubled}",
            f"rows in the tables      {self.rows:7,}   different {self.rows_different}",
            f"the tables are {equal}, after {self.seconds:.0f} s",
        ]


@contextmanager
def play(folder: Path, screen: Screen, *, json_output: bool, keep: bool) -> Iterator[bool]:
    """Play the scene and print its account. Yield whether the account balances, while the cluster is still up."""
    with mesh(folder) as (cluster, links):
        account = Scene(cluster, links, screen, CHANGES).tell()
        if json_output:
            sys.stdout.write(json.dumps(asdict(account) | {"balanced": account.balanced}, indent=2) + "\n")
        else:
            screen.say("\n" + "\n".join(account.lines()) + "\n")
        if keep:
            screen.say(f"the cluster stays up until Ctrl-C; change the table: sqlite3 {folder}/a.db; see {folder}/b.db")
        yield account.balanced


@contextmanager
def mesh(folder: Path) -> Iterator[tuple[Cluster, CuttableLinks]]:
    """Set up the two databases, and three nodes that are connected by links that can be cut."""
    links = CuttableLinks()
    try:
        with Cluster(folder, hosts=(), prefix="node", settings=SHARED) as cluster:
            for name, more in (("a", ""), ("b", EFFECTS)):
                with _connect(folder / f"{name}.db") as connection:
                    connection.execute("PRAGMA journal_mode = WAL")
                    connection.executescript(f"{TABLE};{more}")
            secret = folder / "replication.secret"
            secret.touch(0o600)
            secret.write_text(secrets.token_hex(16))
            roles = {
                "node A": SENDING.format(path=folder / "a.db", batch=BATCH, columns=COLUMNS, secret=secret),
                "node B": APPLYING.format(path=folder / "b.db", columns=COLUMNS, secret=secret),
                "node C": BETWEEN,
            }
            link_relays(cluster, links)
            for name, relay in cluster.relays.items():
                _configure(relay, roles[name])
            yield cluster, links
    finally:
        links.close()


def _configure(relay: Relay, role: str) -> None:
    """Route mail for b.replication to the exit `apply`, and append the TOML text `role` to the node's node.toml."""
    text = relay.config.read_text(encoding="utf-8")
    text = text.replace('domains = ["*"]\nvia = []', 'domains = ["b.replication"]\nvia = ["apply"]')
    relay.config.write_text(text + role, encoding="utf-8")


def _connect(path: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(path, timeout=LOCK_S, isolation_level=None))


class Scene:
    """One run of the replication demo."""

    def __init__(self, cluster: Cluster, links: CuttableLinks, screen: Screen, changes: int) -> None:
        self._cluster = cluster
        self._links = links
        self._screen = screen
        self._changes = changes
        self._source_path = cluster.directory / "a.db"
        self._copy_path = cluster.directory / "b.db"
        self._made = 0
        self._began = time.monotonic()
        self._error: sqlite3.Error | None = None

    def tell(self) -> Account:
        """Start the cluster, play the whole scene, and compare the tables. Raises ClusterError or sqlite3.Error."""
        self._screen.say(f"3 nodes on 127.0.0.1; databases, queues and logs in {self._cluster.directory}")
        self._cluster.start()
        calls = AdminCalls({name: relay.admin for name, relay in self._cluster.relays.items()})
        try:
            calls.await_members()
            await_relays(self._has_outbox, "install the triggers")
            self._began = time.monotonic()
            self._say(f"{self._changes:,} changes begin on A, {CHANGES_PER_S} a second, over {KEYS} rows")
            writer = threading.Thread(target=self._write, daemon=True)
            writer.start()
            self._break()
            writer.join()
            if self._error is not None:
                raise self._error
            self._say("the last change is made; waiting until all is sent and applied")
            return self._drain(calls)
        finally:
            calls.close()

    def _break(self) -> None:
        """Cause the scene's failures one after another, while the changes are being made."""
        self._kill("node A", KILL_A_AT)
        self._wait_made(CUT_AT)
        self._say(f"all links between the nodes are cut for {CUT_S:.0f} s")
        self._links.cut()
        time.sleep(CUT_S)
        self._links.heal()
        self._say("the links are back")
        self._kill("node B", KILL_B_AT)
        with _connect(self._source_path) as connection:
            count = connection.execute(SEND_AGAIN, (AGAIN,)).rowcount
        self._say(f"{count} sent changes are marked to be sent again")

    def _kill(self, name: str, share: float) -> None:
        """Kill a node once a fraction `share` of all changes is made, and start it again after `DOWN_S`."""
        self._wait_made(share)
        self._cluster.kill(name)
        self._say(f"kill -9 {name}")
        time.sleep(DOWN_S)
        self._cluster.restart(name)
        self._say(f"{name} is back")

    def _write(self) -> None:
        """Make random inserts, updates and deletes in the source table, as an application would."""
        rng = random.Random(SEED)
        try:
            with _connect(self._source_path) as connection:
                while self._made < self._changes:
                    connection.execute("BEGIN IMMEDIATE")
                    for _ in range(min(TRANSACTION, self._changes - self._made)):
                        self._change(connection, rng)
                    connection.execute("COMMIT")
                    ahead_s = self._made / CHANGES_PER_S - (time.monotonic() - self._began)
                    time.sleep(max(0.0, ahead_s))
        except sqlite3.Error as error:
            self._error = error
            self._made = self._changes  # this ends the waits of the main thread

    def _change(self, connection: sqlite3.Connection, rng: random.Random) -> None:
        """Make one change to a random row: mostly an insert or update, and sometimes a delete."""
        key = rng.randrange(KEYS)
        self._made += 1
        deleted = rng.random() < 0.2 and connection.execute("DELETE FROM parts WHERE id = ?", (key,)).rowcount
        if not deleted:
            connection.execute(UPSERT, (key, f"change {self._made}", rng.random()))

    def _has_outbox(self) -> bool:
        """Return True once node A has installed the triggers that record the changes of the source table."""
        with _connect(self._source_path) as connection:
            return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE type = 'trigger'").fetchone())

    def _unsent(self) -> int:
        with _connect(self._source_path) as connection:
            return int(connection.execute("SELECT count(*) FROM smtpmesh_outbox WHERE sent_at IS NULL").fetchone()[0])

    def _drain(self, calls: AdminCalls) -> Account:
        """Wait until all changes are sent and the queues are empty, then compare the tables.

        The queues must be empty twice in a row, because one check can miss a message that is moving between them.
        """
        deadline = time.monotonic() + DRAIN_MAX_S
        quiet = 0
        while quiet < 2 and time.monotonic() < deadline:
            unsent = self._unsent()
            quiet = 0 if unsent or self._waiting(calls) else quiet + 1
            time.sleep(0.2)
        return self._account(self._waiting(calls))

    def _waiting(self, calls: AdminCalls) -> int:
        """Return the number of messages in all queues. A node that does not answer counts as having one."""
        counts = [calls.waiting(name) for name in self._cluster.relays]
        return sum(1 if count is None else count for count in counts)

    def _account(self, waiting: int) -> Account:
        """Compare the two databases. `waiting` is the number of messages that are left in the queues."""
        with _connect(self._source_path) as source, _connect(self._copy_path) as copy:
            made, sent = source.execute("SELECT count(*), count(sent_at) FROM smtpmesh_outbox").fetchone()
            applied, repeats, changes, stale = copy.execute(
                "SELECT count(*), sum(repeats), sum(changes), sum(stale) FROM smtpmesh_applied"
            ).fetchone()
            effects, distinct = copy.execute("SELECT count(*), count(DISTINCT name) FROM effects").fetchone()
            rows = set(source.execute("SELECT * FROM parts"))
            copied = set(copy.execute("SELECT * FROM parts"))
        log = LogReader("node A", self._cluster.relays["node A"].server.log).read()
        return Account(
            changes_made=made,
            changes_unsent=made - sent,
            messages_sent=sum(1 for line in log if line.get("event") == "replicate.sent"),
            messages_applied=applied,
            messages_repeated=repeats or 0,
            changes_applied=changes or 0,
            changes_stale=stale or 0,
            effects=effects,
            effects_doubled=effects - distinct,
            rows=len(rows),
            rows_different=len(rows ^ copied),
            waiting=waiting,
            seconds=time.monotonic() - self._began,
        )

    def _wait_made(self, share: float) -> None:
        while self._made < share * self._changes:
            time.sleep(0.02)

    def _say(self, text: str) -> None:
        self._screen.say(f"{time.monotonic() - self._began:5.1f} s  {text}")
