"""Limits each client's open connections, and its connections, messages and recipients per minute.

The module does no I/O. Callers pass the monotonic time in seconds as `now`.

A client is an address, or a network whose addresses count as one (an IPv6 customer usually has a /64). A rate of N per
minute is a token bucket that holds N tokens and fills within a minute, so bursts of N are allowed.

Unless the file sets `connections_max`, strangers and own clients each have that many connections, so that neither can
crowd out the other. A further connection of a stranger is refused, and one of an own client has to wait.
"""

import enum
from collections import Counter

from smtp_edge.auth.guard import Rates
from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings, apply_own_defaults
from smtp_edge.config.values.networks import Networks, find_client_key
from smtp_edge.reply import Reply

MINUTE_S = 60.0
FEW_CONNECTIONS = 3
"""An own client gets this many connections at once while others wait, up to twice `connections_max` for all."""
LISTENER_FULL = Reply(421, "too many connections", "4.3.2", setting="listener.connections_max")
CLIENT_FULL = Reply(
    421, "too many connections from your network", "4.7.0", setting="listener.connections_per_client_max"
)


class ClientEvent(enum.Enum):
    """Events that are counted per minute. The value is the reply to a client that exceeds the limit."""

    CONNECTION = Reply(
        421, "too many connections from your network, come later", "4.7.0", setting="limits.connections_per_minute"
    )
    HANDSHAKE = Reply(
        454, "too many TLS handshakes from your network, come later", "4.7.0", setting="limits.handshakes_per_minute"
    )
    MESSAGE = Reply(
        450, "too many messages from your network, come later", "4.7.1", setting="limits.messages_per_minute"
    )
    RECIPIENT = Reply(
        450, "too many recipients from your network, come later", "4.7.1", setting="limits.recipients_per_minute"
    )

    __hash__ = object.__hash__  # quicker than Enum's; a member equals only itself


class ClientLimits:
    """Enforces one listener's limits on open connections and on each client's events per minute."""

    def __init__(self) -> None:
        """Create the counters. Call `configure` before the first connection."""
        self._counts: Counter[str] = Counter()
        self.open_count = 0
        self._own_open = 0
        self._rates: dict[ClientEvent, Rates] = {}
        self._prefixes = (0, 0)

    def configure(self, settings: ListenerSettings, limits: LimitsSettings) -> None:
        """Change the limits. Open connections stay counted, and a per-minute count is reset if its limit changes."""
        self._settings = settings
        self._own_settings = apply_own_defaults(settings)
        self._is_shared = "connections_max" in settings.given
        """Whether strangers and own clients share `connections_max`, instead of having that many each."""
        self._exempt = Networks(limits.exempt_networks)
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
            event: kept[event] if event in kept and kept[event].count_max == size else Rates(size, MINUTE_S)
            for event, size in sizes.items()
        }

    def compute_key(self, address: str) -> str:
        """Return the key under which the connections of an address are counted."""
        return find_client_key(address, *self._prefixes)

    def must_wait(self, key: str) -> bool:
        """Return True if another connection of an own client has to wait until one has ended."""
        factor = 2 if self._counts[key] < FEW_CONNECTIONS else 1
        return not self._is_shared and self._own_open >= factor * self._settings.connections_max

    def find_refusal(self, address: str, *, own: bool = False) -> Reply | None:
        """Return the refusal if another connection would exceed a limit on open connections, else None."""
        key = self.compute_key(address)
        settings = self._own_settings if own else self._settings
        if self._is_shared:
            is_listener_full = self.open_count >= settings.connections_max
        elif own:
            is_listener_full = self.must_wait(key)
        else:
            is_listener_full = self.open_count - self._own_open >= settings.connections_max
        if is_listener_full:
            return LISTENER_FULL
        if self._counts[key] >= settings.connections_per_client_max and not self._exempt.hold(address):
            return CLIENT_FULL
        return None

    def connect(self, address: str, now: float, *, own: bool = False) -> tuple[str, Reply | None]:
        """Count a new connection. Return the key for `disconnect`, and the refusal if a limit is exceeded."""
        key = self.compute_key(address)
        refusal = self.find_refusal(address, own=own)
        self.open_count += 1
        if own:
            self._own_open += 1
        self._counts[key] += 1
        return key, refusal or self.count(ClientEvent.CONNECTION, address, now)

    def disconnect(self, key: str, *, own: bool = False) -> None:
        """Stop counting a connection that has ended."""
        self.open_count -= 1
        if own:
            self._own_open -= 1
        self._counts[key] -= 1
        if not self._counts[key]:
            del self._counts[key]

    def count(self, event: ClientEvent, address: str, now: float) -> Reply | None:
        """Count an event of a client. Return the refusal if there were too many, else None."""
        rates = self._rates[event]
        if not rates.count_max or self._exempt.hold(address) or rates.take(self.compute_key(address), now):
            return None
        return event.value
