"""Temporarily blocks clients that guess passwords. Callers pass the monotonic time in seconds as `now`.

    failures of one client    (an address, an IPv6 /64) beyond `per_client` an hour: only users who have logged in from
                              there can still do so, each until `SLIPS_MAX` wrong passwords were given in their name
    failures for one user     beyond `per_user` an hour: that user can log in only from clients used recently

So a stranger can neither try a million passwords nor lock a user out. A blocked client gets 454, and its password is
not checked. The same wrong password from the same client is one guess, however often an application repeats it.
"""

import hmac
import os

HOUR_S = 3600.0
REMEMBERED_S = 30 * 86400.0
"""For this long after a user's login from a client, that client is exempt if the user is blocked for failed logins."""
NAMES_MAX = 50_000
"""Most entries in each table. Beyond it, the entry that was written longest ago is dropped."""
SLIPS_MAX = 2
"""The wrong passwords an hour after which a user is no longer exempt from the block of a client."""
REPEATS_PER_MINUTE = 10
"""How often a client's known wrong passwords are checked again. One may have become right, but hashing is costly."""


class Rates:
    """Counts events for each user or client. Counts decrease steadily, by `count_max` in `period_s`. 0 = no limit."""

    def __init__(self, count_max: int, period_s: float = HOUR_S) -> None:
        self.count_max = count_max
        self._period_s = period_s
        self._levels: dict[object, tuple[float, float]] = {}
        """For each name, its count after its last event, and the time of that event."""

    def count(self, name: object, now: float) -> float:
        """Return the number of events that have not decayed yet."""
        level, at = self._levels.get(name, (0.0, now))
        return max(0.0, level - (now - at) * self.count_max / self._period_s)

    def add(self, name: object, now: float) -> None:
        """Count an event."""
        level = min(self.count(name, now) + 1, self.count_max + 1.0)
        remember(self._levels, name, (level, now))

    def exceeds(self, name: object, now: float) -> bool:
        """Return True if another event would exceed the limit."""
        return bool(self.count_max) and self.count(name, now) > self.count_max - 1

    def take(self, name: object, now: float) -> bool:
        """Count an event and return True, unless it would exceed the limit."""
        if self.exceeds(name, now):
            return False
        self.add(name, now)
        return True


class Guard:
    """Counts failed logins by user and by client, and blocks those with too many.

    A `client` argument is an IP address, or a network whose addresses count as one client.
    """

    def __init__(self, *, per_client: int, per_user: int) -> None:
        self.bounds = per_client, per_user
        self._clients = Rates(per_client)
        self._users = Rates(per_user)
        self._slips = Rates(min(SLIPS_MAX, per_client))
        self._repeats = Rates(REPEATS_PER_MINUTE, 60)
        self._logins: dict[tuple[str | None, str], float] = {}
        """The time of the last login of each user from each client. The user None stands for any."""
        self._wrong: dict[bytes, None] = {}
        """A keyed digest of each wrong password that has been counted, with its user and client."""
        self._secret = os.urandom(16)

    def is_known(self, user: str | None, client: str, now: float) -> bool:
        """Return True if the user, or with None any user, has recently logged in from this client."""
        at = self._logins.get((user, client))
        return at is not None and now - at < REMEMBERED_S

    def find_block(self, user: str, client: str, now: float) -> str:
        """Return the setting that keeps the user from logging in from this client, or an empty string."""
        known = self.is_known(user, client, now)
        if self._clients.exceeds(client, now) and (not known or self._slips.exceeds((user, client), now)):
            return "limits.auth_failures_per_client"
        if not known and self._users.exceeds(user, now):
            return "limits.auth_failures_per_user"
        return ""

    def needs_check(self, user: str, password: str, client: str, now: float) -> bool:
        """Return False if the password is known to be wrong, and the client has repeated too many of those."""
        if self._digest(user, password, client) not in self._wrong:
            return True
        return self._repeats.take((user, client) if self.is_known(user, client, now) else client, now)

    def record_failure(self, user: str, password: str, client: str, now: float) -> None:
        """Count a wrong password, unless it has been counted.

        It does not count against the user if the user has logged in from this client before.
        """
        digest = self._digest(user, password, client)
        if digest not in self._wrong:
            self._clients.add(client, now)
            if self.is_known(user, client, now):
                self._slips.add((user, client), now)
            else:
                self._users.add(user, now)
        remember(self._wrong, digest, None)

    def record_success(self, user: str, password: str, client: str, now: float) -> None:
        """Remember a user's login from this client, so that others' failures cannot lock the user out there."""
        self._wrong.pop(self._digest(user, password, client), None)
        for name in (user, None):
            remember(self._logins, (name, client), now)

    def _digest(self, *parts: str) -> bytes:
        return hmac.digest(self._secret, repr(parts).encode(), "sha256")


def remember[K, V](table: dict[K, V], key: K, value: V, count_max: int = NAMES_MAX) -> None:
    """Store a value as the newest entry of a table. If the table is full, its oldest entry is dropped."""
    table.pop(key, None)
    if len(table) >= count_max:
        del table[next(iter(table))]
    table[key] = value
