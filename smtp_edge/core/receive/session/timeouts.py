"""Decides when to end an inbound session because its client is idle or slow, or the session has lasted too long.

The module does no I/O. Callers pass the monotonic time in seconds as `now`.

The listener checks all its sessions periodically, which costs less than a timer for each command. The time that the
server itself needs (to store a message, to check a password) does not count.
"""

from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings
from smtp_edge.reply import Reply

IDLE = Reply(421, "idle for too long", "4.4.2", setting="listener.idle_timeout_s")
DATA_TIMEOUT = Reply(421, "timeout in mail data", "4.4.2", setting="listener.idle_timeout_s")
DATA_SLOW = Reply(421, "mail data comes too slowly", "4.4.2", setting="limits.data_bytes_per_s_min")
ODD_END = Reply(
    421,
    'end data with CRLF.CRLF; LF.LF needs a trusted client, LF after DATA, and bare_newlines = "normalise"',
    "4.5.2",
    setting="listener.bare_newlines",
)
ODD_END_S = 10
"""A client that is silent for so long after a dot between other line ends than CRLF gets the reply `ODD_END`."""
SESSION_OVER = Reply(421, "the session has lasted for long, connect again", "4.4.2", setting="limits.session_s_max")


def compute_check_interval_s(settings: ListenerSettings, limits: LimitsSettings) -> float:
    """Return how often to check sessions for timeouts, so that each is noticed at most a tenth of its duration late."""
    idle_s = settings.idle_timeout_s
    shortest = min(idle_s, limits.data_window_s if limits.data_bytes_per_s_min else idle_s)
    return min(1.0, max(0.01, shortest / 10))


class SlowClientWatch:
    """Detects that the client of a session is idle or sends too slowly.

    The session must add the size of all data that it receives to `received_count`.
    """

    def __init__(self, settings: ListenerSettings, limits: LimitsSettings, now: float) -> None:
        self._idle_s = settings.idle_timeout_s
        self.limits = limits
        self._began = now
        self.received_count = 0
        """Bytes received in this session."""
        self.between_transactions = True
        self._data = False
        self._silent_since: float | None = None
        self.owed_since: float | None = None
        """The first check that found the server busy with the current command; None if it is the client's turn."""
        self._seen = 0
        self._window_count = 0
        self._window_since = now

    def await_client(self, now: float, *, data: bool = False) -> None:
        """Start the idle timeout, because the server now waits for a command or, with `data`, for mail data."""
        self._silent_since = now
        self.owed_since = None
        self._seen = self.received_count
        if data and not self._data:
            self._window_since = now
            self._window_count = self.received_count
        self._data = data

    def stop(self) -> None:
        """Suspend the idle timeout while the server itself is busy with the client's command."""
        self._silent_since = None
        self.owed_since = None
        self._data = False

    def find_timeout(self, now: float, *, seems_finished: bool = False) -> Reply | None:
        """Return the reply that ends the session if the client has been too slow, else None.

        `seems_finished` says that the mail data so far ends in a dot which the client may take for the final one.
        """
        if self._silent_since is None:
            self.owed_since = now if self.owed_since is None else self.owed_since
            return None
        if self._data and self.received_count != self._seen:  # a command must be complete in time, mail data must go on
            self._silent_since = now
            self._seen = self.received_count
        if seems_finished and now - self._silent_since >= min(ODD_END_S, self._idle_s):
            return ODD_END
        if now - self._silent_since >= self._idle_s:
            return DATA_TIMEOUT if self._data else IDLE
        return self._check_rate(now) if self._data else self._check_session(now)

    def _check_session(self, now: float) -> Reply | None:
        """Return a 421 reply if the session has lasted too long. With an open transaction it may last twice as long."""
        allowed_s = self.limits.session_s_max * (1 if self.between_transactions else 2)
        return SESSION_OVER if allowed_s and now - self._began >= allowed_s else None

    def _check_rate(self, now: float) -> Reply | None:
        """Return a 421 reply if too little mail data has arrived in a window of `data_window_s` that has now ended."""
        elapsed_s = now - self._window_since
        if not self.limits.data_bytes_per_s_min or elapsed_s < self.limits.data_window_s:
            return None
        received = self.received_count - self._window_count
        self._window_since = now
        self._window_count = self.received_count
        return DATA_SLOW if received < self.limits.data_bytes_per_s_min * elapsed_s else None
