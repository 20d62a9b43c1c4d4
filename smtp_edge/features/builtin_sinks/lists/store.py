"""Stores the members, pending confirmations, posts awaiting approval and bounces of mailing lists in SQLite.

After a crash the node may pass the same message to the sink again. The actions that a message causes, such as notices
to send, are therefore stored in the transaction that changes the list. A repeated call returns the stored actions and
changes nothing.

All calls block, so callers use a thread. The store is thread-safe.
"""

import base64
import json
import secrets
import sqlite3
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from router.addresses import canonical_address, list_spellings
from smtp_edge.base.runtime.mapped_files import prepare_wal_index
from smtp_edge.sinks.api import verp_tag

Effect = tuple[str, ...]
"""An action that a mailing list must take, such as sending a welcome message, as a keyword and its arguments.

`notices.py` lists the keywords.
"""

DAY_S = 86_400
TOKEN_LIFE_S = 7 * DAY_S
HELD_LIFE_S = 30 * DAY_S
JOURNAL_LIFE_S = 45 * DAY_S
"""How long a list remembers what it did with a message, so that it does not handle the message twice.

This is longer than a queue keeps a message.
"""
BOUNCE_DAYS = 14
VERSION = 2
BUSY_S = 20.0
SCHEMA = """
CREATE TABLE members (list TEXT, key TEXT, address TEXT NOT NULL, joined_at REAL NOT NULL, disabled_at REAL,
    PRIMARY KEY (list, key)) WITHOUT ROWID;
CREATE TABLE tokens (token TEXT PRIMARY KEY, list TEXT NOT NULL, action TEXT NOT NULL, argument TEXT NOT NULL,
    expires_at REAL NOT NULL, UNIQUE (list, action, argument)) WITHOUT ROWID;
CREATE TABLE held (id TEXT PRIMARY KEY, list TEXT NOT NULL, author TEXT NOT NULL, subject TEXT NOT NULL,
    message_id TEXT NOT NULL, at REAL NOT NULL, decided_at REAL) WITHOUT ROWID;
CREATE TABLE bounces (list TEXT, key TEXT, day INTEGER, PRIMARY KEY (list, key, day)) WITHOUT ROWID;
CREATE TABLE answers (list TEXT, key TEXT, day INTEGER, count INTEGER NOT NULL, PRIMARY KEY (list, key, day))
    WITHOUT ROWID;
CREATE TABLE journal (identity TEXT PRIMARY KEY, effects TEXT NOT NULL, at REAL NOT NULL) WITHOUT ROWID;
"""
SCHEMA_2 = "CREATE TABLE secrets (list TEXT PRIMARY KEY, key TEXT NOT NULL) WITHOUT ROWID"


class State:
    """Reads and changes the stored state of one list within a transaction."""

    def __init__(self, connection: sqlite3.Connection, list_id: str, now: float) -> None:
        self._connection = connection
        self._list = list_id
        self.now = now

    def _run(self, statement: str, *values: object) -> sqlite3.Cursor:
        return self._connection.execute(statement, values)

    # -- members -------------------------------------------------------------------------------------------------------

    def find_key(self, address: str) -> str:
        """Return the key under which an address is stored: its canonical form, or what an early 0.1.0 build chose."""
        spellings = list_spellings(address)
        if len(spellings) > 1:
            for key in spellings:
                if self._run("SELECT 1 FROM members WHERE list = ? AND key = ?", self._list, key).fetchone():
                    return key
        return canonical_address(address)

    def members(self) -> list[str]:
        """Return the addresses of all members, including suspended ones."""
        return [address for (address,) in self._run("SELECT address FROM members WHERE list = ?", self._list)]

    def is_member(self, address: str) -> bool:
        """Return True if the address is a member, even a suspended one."""
        asked = self._run("SELECT 1 FROM members WHERE list = ? AND key = ?", self._list, self.find_key(address))
        return asked.fetchone() is not None

    def gets_mail(self, address: str) -> bool:
        """Return True if the address is a member and is not suspended."""
        statement = "SELECT 1 FROM members WHERE list = ? AND key = ? AND disabled_at IS NULL"
        return self._run(statement, self._list, self.find_key(address)).fetchone() is not None

    def add(self, address: str) -> None:
        """Add an address to the list's members. If the member was suspended, resume sending them mail."""
        key = self.find_key(address)
        statement = (
            "INSERT INTO members VALUES (?, ?, ?, ?, NULL) ON CONFLICT (list, key) DO UPDATE SET disabled_at = NULL"
        )
        self._run(statement, self._list, key, address, self.now)
        self._run("DELETE FROM bounces WHERE list = ? AND key = ?", self._list, key)

    def remove(self, address: str) -> bool:
        """Remove a member. Return False if the address was not a member."""
        key = self.find_key(address)
        self._run("DELETE FROM bounces WHERE list = ? AND key = ?", self._list, key)
        return self._run("DELETE FROM members WHERE list = ? AND key = ?", self._list, key).rowcount > 0

    def count_bounce(self, address: str) -> int:
        """Record a bounce for today, and return on how many of the last `BOUNCE_DAYS` days the address bounced."""
        key = self.find_key(address)
        day = int(self.now // DAY_S)
        self._run("INSERT OR IGNORE INTO bounces VALUES (?, ?, ?)", self._list, key, day)
        statement = "SELECT count(*) FROM bounces WHERE list = ? AND key = ? AND day > ?"
        (count,) = self._run(statement, self._list, key, day - BOUNCE_DAYS).fetchone()
        return int(count)

    def disable(self, address: str) -> None:
        """Suspend a member, who then stays on the list but gets no posts."""
        statement = "UPDATE members SET disabled_at = ? WHERE list = ? AND key = ?"
        self._run(statement, self.now, self._list, self.find_key(address))

    # -- what waits ----------------------------------------------------------------------------------------------------

    def make_token(self, action: str, argument: str, life_s: float = TOKEN_LIFE_S) -> str:
        """Return a confirmation token for an action. If the action is already pending, renew its existing token."""
        statement = (
            "INSERT INTO tokens VALUES (?, ?, ?, ?, ?) "
            "ON CONFLICT (list, action, argument) DO UPDATE SET expires_at = excluded.expires_at"
        )
        fresh = base64.b32encode(secrets.token_bytes(10)).decode().lower()
        self._run(statement, fresh, self._list, action, argument, self.now + life_s)
        query = "SELECT token FROM tokens WHERE list = ? AND action = ? AND argument = ?"
        (token,) = self._run(query, self._list, action, argument).fetchone()
        return str(token)

    def find_token(self, token: str) -> tuple[str, str] | None:
        """Return the action and argument of a token, or None if it is unknown, used or expired."""
        statement = "SELECT action, argument FROM tokens WHERE token = ? AND list = ? AND expires_at > ?"
        row = self._run(statement, token.lower(), self._list, self.now).fetchone()
        if row is None:
            return None
        action, argument = row
        return str(action), str(argument)

    def remove_token(self, token: str) -> None:
        """Make a token invalid once it has been used."""
        self._run("DELETE FROM tokens WHERE token = ?", token.lower())

    def waiting_count(self) -> int:
        """Return the number of confirmation tokens that have not been used yet."""
        (count,) = self._run("SELECT count(*) FROM tokens WHERE list = ?", self._list).fetchone()
        return int(count)

    def hold(self, identity: str, author: str, subject: str, message_id: str) -> None:
        """Record that a post waits for an owner's approval.

        `author` is notified if the post is refused. Pass an empty string to notify nobody.
        """
        statement = "INSERT OR REPLACE INTO held VALUES (?, ?, ?, ?, ?, ?, NULL)"
        self._run(statement, identity, self._list, author, subject, message_id, self.now)

    def is_held(self, identity: str) -> bool:
        """Return True if a post waits for an owner's approval."""
        return self._run("SELECT 1 FROM held WHERE id = ? AND decided_at IS NULL", identity).fetchone() is not None

    def decide(self, identity: str) -> Effect | None:
        """Record that an owner has approved or refused the waiting post `identity`.

        Return the post's author, subject and Message-ID, or None if the post is not waiting.
        """
        waits = "id = ? AND list = ? AND decided_at IS NULL"
        row = self._run(f"SELECT author, subject, message_id FROM held WHERE {waits}", identity, self._list).fetchone()
        self._run(f"UPDATE held SET decided_at = ? WHERE {waits}", self.now, identity, self._list)
        self._run("DELETE FROM tokens WHERE list = ? AND argument = ?", self._list, identity)
        return None if row is None else tuple(map(str, row))

    def note_digest(self, identity: str, digest: str) -> None:
        """Record under which `digest` the journal knows a held post, by which it recognises repeats."""
        statement = "INSERT OR IGNORE INTO journal VALUES (?, ?, ?)"
        self._run(statement, f"digest {identity}", json.dumps([[digest]]), self.now)

    def forget_digest(self, identity: str) -> None:
        """Let a post that was refused count as new if it is sent again."""
        digest = "SELECT json_extract(effects, '$[0][0]') FROM journal WHERE identity = ?1"
        self._run(f"DELETE FROM journal WHERE identity IN (?1, ({digest}))", f"digest {identity}")

    def held_count(self) -> int:
        """Return the number of held posts that wait for an owner's decision."""
        statement = "SELECT count(*) FROM held WHERE list = ? AND decided_at IS NULL"
        (count,) = self._run(statement, self._list).fetchone()
        return int(count)

    def may_answer(self, address: str, answers_max: int) -> bool:
        """Count one more reply to an address. Return False if that exceeds `answers_max` for today."""
        statement = (
            "INSERT INTO answers VALUES (?, ?, ?, 1) ON CONFLICT (list, key, day) DO UPDATE SET count = count + 1"
        )
        key = self.find_key(address)
        day = int(self.now // DAY_S)
        self._run(statement, self._list, key, day)
        query = "SELECT count FROM answers WHERE list = ? AND key = ? AND day = ?"
        (count,) = self._run(query, self._list, key, day).fetchone()
        return int(count) <= answers_max


class Store:
    """The database of members, held posts and pending confirmations of all lists. Methods raise sqlite3.Error."""

    def __init__(self, folder: Path) -> None:
        self._lock = threading.Lock()
        self._tags: dict[str, dict[str, str]] = {}
        """For each list, its members by the tags in their bounce addresses. The first bounce of a post builds this."""
        self._held = folder / "held"
        self._held.mkdir(exist_ok=True)
        path = folder / "lists.sqlite"
        prepare_wal_index(path)
        self._connection = sqlite3.connect(path, timeout=BUSY_S, isolation_level=None, check_same_thread=False)
        self._connection.execute("PRAGMA journal_mode = WAL")
        self._connection.execute("PRAGMA synchronous = FULL")
        with self._lock, self._connection:
            self._migrate()

    def _migrate(self) -> None:
        """Create the tables, or add those that a file from before 0.1.0 lacks.

        Raises sqlite3.Error for a later release's.
        """
        self._connection.execute("BEGIN IMMEDIATE")
        (version,) = self._connection.execute("PRAGMA user_version").fetchone()
        if version > VERSION:
            raise sqlite3.DatabaseError(f"lists.sqlite was written by a later release (version {version})")
        if version == 0:
            for statement in SCHEMA.split(";"):
                self._connection.execute(statement)
        if version < VERSION:
            self._connection.execute(SCHEMA_2)
            self._connection.execute(f"PRAGMA user_version = {VERSION}")

    def close(self) -> None:
        """Close the database. The store cannot be used afterwards."""
        with self._lock:
            self._connection.close()

    def change(
        self, list_id: str, identity: str, now: float, decide: Callable[[State], Sequence[Effect]]
    ) -> list[Effect]:
        """Call `decide` with the list's state in a transaction, and store and return the actions that it returns.

        If the message `identity` was handled before, return the actions that were stored then, and change nothing.
        """
        with self._lock, self._connection:
            self._connection.execute("BEGIN IMMEDIATE")
            return self._decide_once(State(self._connection, list_id, now), identity, decide)

    def _decide_once(self, state: State, identity: str, decide: Callable[[State], Sequence[Effect]]) -> list[Effect]:
        known = self._connection.execute("SELECT effects FROM journal WHERE identity = ?", (identity,)).fetchone()
        if known is not None:
            return [tuple(effect) for effect in json.loads(known[0])]
        effects = list(decide(state))
        row = (identity, json.dumps(effects), state.now)
        self._connection.execute("INSERT INTO journal VALUES (?, ?, ?)", row)
        return effects

    def recipients(self, list_id: str) -> list[str]:
        """Return the sorted addresses of a list's members who are not suspended."""
        statement = "SELECT address FROM members WHERE list = ? AND disabled_at IS NULL ORDER BY key"
        with self._lock:
            self._tags.pop(list_id, None)  # the post may go to new members
            return [str(address) for (address,) in self._connection.execute(statement, (list_id,))]

    def find_member(self, list_id: str, tag: str) -> str:
        """Return the active member whom the tag in a bounce address identifies, or an empty string."""
        key = self.verp_key(list_id)
        with self._lock:
            state = State(self._connection, list_id, 0)
            if list_id not in self._tags:
                self._tags[list_id] = {verp_tag(key, member): member for member in state.members()}
            member = self._tags[list_id].get(tag, "")
            return member if member and state.gets_mail(member) else ""

    def verp_key(self, list_id: str) -> str:
        """Return the secret from which a list derives each member's bounce address.

        The secret is created on first use.
        """
        with self._lock:
            fresh = secrets.token_hex(16)
            self._connection.execute("INSERT OR IGNORE INTO secrets VALUES (?, ?)", (list_id, fresh))
            (key,) = self._connection.execute("SELECT key FROM secrets WHERE list = ?", (list_id,)).fetchone()
        return str(key)

    def is_member(self, list_id: str, address: str) -> bool:
        """Return True if an address is a member of a list."""
        with self._lock:
            return State(self._connection, list_id, 0).is_member(address)

    def held_count(self, list_id: str) -> int:
        """Return the number of held posts that wait for the decision of a list's owner."""
        with self._lock:
            return State(self._connection, list_id, 0).held_count()

    def held_path(self, identity: str) -> Path:
        """Return the path of the file that stores a held post."""
        return self._held / identity

    def forget(self, now: float) -> None:
        """Delete what has expired: confirmation tokens, records of handled messages, counters and unapproved posts."""
        with self._lock, self._connection:
            self._connection.execute("BEGIN IMMEDIATE")
            self._connection.execute("DELETE FROM tokens WHERE expires_at < ?", (now,))
            self._connection.execute("DELETE FROM journal WHERE at < ?", (now - JOURNAL_LIFE_S,))
            day = int(now // DAY_S)
            self._connection.execute("DELETE FROM bounces WHERE day < ?", (day - BOUNCE_DAYS,))
            self._connection.execute("DELETE FROM answers WHERE day < ?", (day,))
            unanswered = "SELECT id FROM held WHERE decided_at IS NULL AND at < ?"
            for (identity,) in self._connection.execute(unanswered, (now - HELD_LIFE_S,)).fetchall():
                State(self._connection, "", now).forget_digest(identity)
            query = "SELECT id FROM held WHERE coalesce(decided_at, at) < ?"
            gone = self._connection.execute(query, (now - JOURNAL_LIFE_S,)).fetchall()
            self._connection.executemany("DELETE FROM held WHERE id = ?", gone)
        for (identity,) in gone:
            self.held_path(identity).unlink(missing_ok=True)
