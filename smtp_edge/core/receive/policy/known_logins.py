"""Tells the failing login of an application from a stranger's guesses. This module does no I/O.

It is asked about clients outside `allow_networks`. Their address proves little, because behind a proxy everybody has
the same. But an application has logged in before, and repeats one wrong password, whereas a stranger tries many.

    the user has logged in    the failure is reported
    never                     never
    from this address         at once, unless the address is *shared*: different wrong passwords have come from it
    only from elsewhere       when the same password has failed `REPEATS_MIN` times in a row, and the user has not
                              logged in since the first of them, or for `SILENT_S`; a shared address counts as elsewhere

Times are Unix seconds, because logins outlast a restart. Nothing about a password is saved.
"""

import enum
import hmac
import os

from msgspec import Struct, field

from smtp_edge.auth.guard import REMEMBERED_S, remember

REPEATS_MIN = 5
"""With fewer, strangers who share a short list of passwords pass for an application."""
SILENT_S = 600.0
"""A user who has logged in within this time still succeeds. With less, a pause in the mail passes for a failure."""
RENEW_S = 3600.0
"""A saved time is renewed only when it is this old, so that few logins cause a write."""
ENTRIES_MAX = 10_000
"""Most entries in each table. Beyond it, the entry that was written longest ago is dropped."""


class Origin(enum.Enum):
    """Where a failed login has come from, as far as that is known. The values are saved."""

    STRANGER = "stranger"
    UNCERTAIN = "uncertain"
    """It looks like an application's, but further guesses or a login of the user may show that it was not."""
    APPLICATION = "application"


class Repeats(Struct):
    """The last failures of one user at one address, which all had the same password."""

    since_s: float
    count: int = 0


class SavedLogins(Struct):
    """What a restart must not forget."""

    users: dict[str, tuple[str, float]] = field(default_factory=dict)
    """For each name as clients give it, the user's name as the backend gives it, and the time of a recent login."""
    places: dict[str, float] = field(default_factory=dict)
    """The time of a recent login by `ADDRESS NAME`, and that of any user by `ADDRESS`."""
    shared: dict[str, float] = field(default_factory=dict)
    """When each of those addresses was recently seen to be shared."""
    repeats: dict[str, Repeats] = field(default_factory=dict)
    """The failures by `ADDRESS NAME`. The first one after a restart is taken to have the same password."""


class KnownLogins:
    """Remembers who has logged in from where, and the failures since."""

    def __init__(self, saved: SavedLogins | None = None) -> None:
        self.saved = saved or SavedLogins()
        self.is_unsaved = False
        self._succeeded_s: dict[str, float] = {}
        """The time of each user's last login since the start."""
        self._repeated: dict[str, bytes] = {}
        """The digest of the password for each entry of `saved.repeats`."""
        self._last_wrong: dict[str, bytes] = {}
        """The digest of the last wrong name and password from each address at which a user has logged in."""
        self._secret = os.urandom(16)

    def find_user(self, name: str, now_s: float) -> str:
        """Return the user who has recently logged in with a name, or an empty string."""
        user, at_s = self.saved.users.get(name, ("", 0.0))
        return user if now_s - at_s < REMEMBERED_S else ""

    def is_shared(self, address: str, now_s: float) -> bool:
        """Return True if users have logged in from an address, and passwords have been guessed from there too."""
        return _is_within(self.saved.shared.get(address), REMEMBERED_S, now_s)

    def record_success(self, name: str, user: str, address: str, now_s: float) -> None:
        """Remember that a client has logged in with `name`, and has become `user`."""
        place = f"{address} {name}"
        remember(self._succeeded_s, name, now_s, ENTRIES_MAX)
        if self.saved.repeats.pop(place, None) is not None:
            self.is_unsaved = True
        if self._renew(self.saved.places, place, now_s):
            remember(self.saved.places, address, now_s, ENTRIES_MAX)
            remember(self.saved.users, name, (user, now_s), ENTRIES_MAX)

    def record_failure(self, name: str, password: str, address: str, now_s: float) -> Origin:
        """Count a failed login, and return whose it seems to be."""
        digest = hmac.digest(self._secret, repr((name, password)).encode(), "sha256")
        self._note_variety(digest, address, now_s)
        if not self.find_user(name, now_s):
            return Origin.STRANGER
        place = f"{address} {name}"
        repeats = self._count_repeat(place, digest, now_s)
        is_repeated = repeats.count >= REPEATS_MIN
        is_usual_place = _is_within(self.saved.places.get(place), REMEMBERED_S, now_s)
        if is_usual_place and not self.is_shared(address, now_s):
            return Origin.APPLICATION if is_repeated else Origin.UNCERTAIN
        still_succeeds = self._succeeded_s.get(name, 0.0) > max(repeats.since_s, now_s - SILENT_S)
        return Origin.UNCERTAIN if is_repeated and not still_succeeds else Origin.STRANGER

    def _note_variety(self, digest: bytes, address: str, now_s: float) -> None:
        """Mark an address of users as shared if this failure differs from its last one."""
        if address not in self.saved.places:
            return
        if self._last_wrong.get(address, digest) != digest:
            self._renew(self.saved.shared, address, now_s)
        remember(self._last_wrong, address, digest, ENTRIES_MAX)

    def _count_repeat(self, place: str, digest: bytes, now_s: float) -> Repeats:
        repeats = self.saved.repeats.get(place)
        if repeats is None or self._repeated.get(place, digest) != digest:
            repeats = Repeats(now_s)
        repeats.count += 1
        remember(self.saved.repeats, place, repeats, ENTRIES_MAX)
        remember(self._repeated, place, digest, ENTRIES_MAX)
        self.is_unsaved = True
        return repeats

    def _renew(self, times_s: dict[str, float], key: str, now_s: float) -> bool:
        """Write the present time into a saved table and return True, unless it has a recent one."""
        if _is_within(times_s.get(key), RENEW_S, now_s):
            return False
        remember(times_s, key, now_s, ENTRIES_MAX)
        self.is_unsaved = True
        return True


def _is_within(at_s: float | None, span_s: float, now_s: float) -> bool:
    return at_s is not None and now_s - at_s < span_s
