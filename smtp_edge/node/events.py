"""Distributes cluster events, such as a node that fails, to subscribers like `smtpmesh monitor`.

The last `RECENT_MAX` events are kept, so that a new subscriber can ask for them. Each subscriber has a buffer of up to
`BACKLOG_MAX` unread events. The publisher never waits: if a buffer is full, its oldest event is dropped, and the next
event that the subscriber reads says how many were lost. Each event has a position, from which a subscriber can
continue. Everything runs on one event loop.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from gossip.linkstate import NodeId
from gossip.status import EventKind, GossipEvent

RECENT_MAX = 256
"""The number of recent events that are kept, so that a new subscriber can ask for them."""
BACKLOG_MAX = 1024
"""Most events that wait for one subscriber, about 200 KiB. It must be at least `RECENT_MAX`."""
SUBSCRIBERS_MAX = 16
"""Most subscribers at once. Further ones are refused, because each costs a gRPC stream and a buffer of events."""
NAMES_MAX = 4096
"""Most node names that are remembered, so that events about a node that has left can still name it."""


class FeedError(Exception):
    """A request to subscribe to events was refused. The exception's text gives the reason."""


class PositionError(Exception):
    """The events after a position are not known completely."""


@dataclass(frozen=True, slots=True)
class HopChange:
    """A change of a next hop's state in the routing table. `admin.proto` describes the fields."""

    hop: str
    name: str
    """The hop's id, with a peer's name in place of its node id."""
    routes: tuple[str, ...]
    overall: bool
    before: str
    after: str
    reason: str

    def __str__(self) -> str:
        scope = "" if self.overall else f" for {', '.join(self.routes)}"
        text = f"{self.name}: {self.before or 'new'} -> {self.after or 'gone'}{scope}"
        return f"{text}, {self.reason}" if self.reason else text


@dataclass(frozen=True, slots=True)
class NamedEvent:
    """A cluster event with its time and the names of the nodes that it concerns. An unknown name is empty."""

    at: datetime
    event: GossipEvent
    node_name: str
    peer_name: str = ""
    lost: int = 0
    """How many events before this one its subscriber has missed because it was too slow."""
    change: HopChange | None = None
    position: str = ""


class Subscription:
    """The unread events of one subscriber.

    Use the subscription as a context manager, and read the events with `async for`. The iteration ends when the event
    feed is closed.
    """

    def __init__(self, subscriptions: list[Subscription], kinds: Collection[EventKind]) -> None:
        self._subscriptions = subscriptions
        self._kinds = frozenset(kinds)
        self._backlog: deque[NamedEvent] = deque()
        self._lost = 0
        self._news = asyncio.Event()
        self._ended = False

    def wants(self, event: GossipEvent) -> bool:
        """Return True if the subscriber asked for this kind of event, or named no kinds."""
        return not self._kinds or event.kind in self._kinds

    def offer(self, named: NamedEvent) -> None:
        """Buffer an event if the subscriber asked for its kind. If the buffer is full, the oldest event is dropped."""
        if not self.wants(named.event):
            return
        if len(self._backlog) >= BACKLOG_MAX:
            self._backlog.popleft()
            self._lost += 1
        self._backlog.append(named)
        self._news.set()

    def end(self) -> None:
        """End the subscription. The subscriber can still read the events that are already buffered."""
        self._ended = True
        self._news.set()

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *_: object) -> None:
        self._subscriptions.remove(self)

    async def __aiter__(self) -> AsyncIterator[NamedEvent]:
        while True:
            while self._backlog:
                lost = self._lost
                self._lost = 0
                yield replace(self._backlog.popleft(), lost=lost)
            if self._ended:
                return
            self._news.clear()
            await self._news.wait()


class EventFeed:
    """Passes events to subscribers. `name_of` returns a node's current name or "", and `clock` the time in UTC."""

    def __init__(self, name_of: Callable[[NodeId], str], clock: Callable[[], datetime]) -> None:
        self._name_of = name_of
        self._clock = clock
        self._recent: deque[NamedEvent] = deque(maxlen=RECENT_MAX)
        self._subscriptions: list[Subscription] = []
        self._names: dict[NodeId, str] = {}
        self._closed = False
        self.began_at = clock()
        self._run = f"{round(self.began_at.timestamp() * 1e6):x}"
        self._count = 0

    @property
    def position(self) -> str:
        """The position of the last event, which is valid only in this run of the node."""
        return f"{self._run}-{self._count}"

    @property
    def subscriber_count(self) -> int:
        return len(self._subscriptions)

    def publish(self, event: GossipEvent, change: HopChange | None = None) -> None:
        """Pass an event to every subscriber, and keep it among the recent ones."""
        peer_name = self._get_name(event.peer) if event.peer is not None else ""
        self._count += 1
        node_name = self._get_name(event.node_id)
        named = NamedEvent(self._clock(), event, node_name, peer_name, change=change, position=self.position)
        self._recent.append(named)
        for subscription in self._subscriptions:
            subscription.offer(named)

    def subscribe(
        self, kinds: Collection[EventKind] = (), recent_count: int = 0, earlier: Sequence[NamedEvent] = ()
    ) -> Subscription:
        """Subscribe to these kinds of events, or to all if none are given.

        The subscription begins with the `recent_count` most recent events, among which those of `earlier` runs count.
        Raises FeedError.
        """
        return self._subscribe(kinds, [*earlier, *self._recent], min(recent_count, RECENT_MAX))

    def resume(self, kinds: Collection[EventKind], position: str) -> Subscription:
        """Subscribe to the events after a position. Raises PositionError or FeedError."""
        known = [f"{self._run}-{self._count - len(self._recent)}", *(named.position for named in self._recent)]
        if position not in known:
            raise PositionError("events were missed: the position is too old, or not from this run of this node")
        return self._subscribe(kinds, list(self._recent)[known.index(position) :], RECENT_MAX)

    def _subscribe(self, kinds: Collection[EventKind], past: Sequence[NamedEvent], recent_count: int) -> Subscription:
        if len(self._subscriptions) >= SUBSCRIBERS_MAX:
            raise FeedError(f"{SUBSCRIBERS_MAX} monitors are running already; end one of them")
        subscription = Subscription(self._subscriptions, kinds)
        wanted = [named for named in past if subscription.wants(named.event)]
        for named in wanted[max(0, len(wanted) - recent_count) :]:
            subscription.offer(named)
        self._subscriptions.append(subscription)
        if self._closed:
            subscription.end()
        return subscription

    def close(self) -> None:
        """End all subscriptions when the node stops.

        Subscribers can still read the events that are already buffered.
        """
        self._closed = True
        for subscription in self._subscriptions:
            subscription.end()

    def _get_name(self, node: NodeId) -> str:
        """Return a node's current name and remember it, or the remembered one if the node is no longer known."""
        name = self._name_of(node)
        if not name:
            return self._names.get(node, "")
        if node not in self._names and len(self._names) >= NAMES_MAX:
            del self._names[next(iter(self._names))]
        self._names[node] = name
        return name
