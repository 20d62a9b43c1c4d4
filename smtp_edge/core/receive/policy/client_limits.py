"""Limits each client's open connections, and its connections, messages and recipients per minute.

The module does no I/O. Callers pass the monotonic time in seconds as `now`.

A client is an address, or a network whose addresses count as one (an IPv6 customer usually has a /64). A rate of N per
minute is a token bucket that holds N tokens and fills within a minute, so bursts of N are allowed.
"""

from __future__ import annotations

import enum
from collections import Counter

from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings
from smtp_edge.config.values.networks import ClientKeys, Networks
from smtp_edge.reply import Reply

MINUTE_S = 60.0
BUCKETS_MAX = 50_000
"""Most clients whose rate is tracked. When the table is full, the client seen longest ago is dropped."""
LISTENER_FULL = Reply(421, "too many connections", "4.3.2")
CLIENT_FULL = Reply(421, "too many connections from your network", "4.7.0")


class ClientEvent(enum.Enum):
    """Events that are counted per minute. The value is the reply to a client that exceeds the limit."""

    CONNECTION = Reply(421, "too many connections from your network, come later", "4.7.0")
    HANDSHAKE = Reply(454, "too many TLS handshakes from your network, come later", "4.7.0")
    MESSAGE = Reply(450, "too many messages from your network, come later", "4.7.1")
    RECIPIENT = Reply(450, "too many recipients from your network, come later", "4.7.1")

    __hash__ = object.__hash__  # quicker than Enum's; a member equals only itself


class ClientRates:
    """Limits how often each client may do something in a minute, with a token bucket for each client."""

    def __init__(self, size: int, period_s: float) -> None:
        self.size, self._period_s = size, period_s
        self._levels: dict[str, tuple[float, float]] = {}

    def take(self, name: str, now: float) -> bool:
        """Take a token from a client's bucket. Return False if there is none. A size of 0 means no limit."""
        if not self.size:
            return True
        level = self.level(name, now)
        if level < 1:
            return False
        self._levels.pop(name, None)  # move it to the end, so that the oldest is first
        if len(self._levels) >= BUCKETS_MAX:
            del self._levels[next(iter(self._levels))]
        self._levels[name] = level - 1, now
        return True

    def level(self, name: str, now: float) -> float:
        """Return the number of tokens in a client's bucket."""
        level, at = self._levels.get(name, (float(self.size), now))
        return min(self.size, level + (now - at) * self.size / self._period_s)


class ClientLimits:
    """Enforces one listener's limits on open connections and on each client's events per minute."""

    def __init__(self) -> None:
        """Create the counters. Call `configure` before the first connection."""
        self._counts: Counter[str] = Counter()
        self._open = 0
        self._rates: dict[ClientEvent, ClientRates] = {}
        self._prefixes = (0, 0)

    def configure(self, settings: ListenerSettings, limits: LimitsSettings) -> None:
        """Change the limits.

        Open connections stay counted, and a per-minute count is reset if its limit has changed.
        """
        self._settings = settings
        self._exempt = Networks(limits.exempt_networks)
        self._keys = ClientKeys(limits.client_prefix_v4, limits.client_prefix_v6)
        sizes = {
            ClientEvent.CONNECTION: limits.connections_per_minute,
            ClientEvent.HANDSHAKE: limits.handshakes_per_minute,
            ClientEvent.MESSAGE: limits.messages_per_minute,
            ClientEvent.RECIPIENT: limits.recipients_per_minute,
        }
        prefixes = limits.client_prefix_v4, limits.client_prefix_v6
        kept = self._rates if prefixes == self._prefixes else {}
        self._prefixes = prefixes
        self._rates = {
            event: kept[event] if event in kept and kept[event].size == size else ClientRates(size, MINUTE_S)
            for event, size in sizes.items()
        }

    @property
    def open_count(self) -> int:
        """Number of open connections."""
        return self._open

    def connect(self, address: str, now: float) -> tuple[str, Reply | None]:
        """Count a new connection. Return the key for `disconnect`, and the refusal if a limit is exceeded."""
        key = self._keys.key(address)
        self._open += 1
        self._counts[key] += 1
        if self._open > self._settings.connections_max:
            return key, LISTENER_FULL
        if self._counts[key] > self._settings.connections_per_client_max and not self._exempt.hold(address):
            return key, CLIENT_FULL
        return key, self.count(ClientEvent.CONNECTION, address, now)

    def disconnect(self, key: str) -> None:
        """Stop counting a connection that has ended."""
        self._open -= 1
        self._counts[key] -= 1
        if not self._counts[key]:
            del self._counts[key]

    def count(self, event: ClientEvent, address: str, now: float) -> Reply | None:
        """Count an event of a client. Return the refusal if there were too many, else None."""
        rates = self._rates[event]
        if not rates.size or self._exempt.hold(address) or rates.take(self._keys.key(address), now):
            return None
        return event.value
