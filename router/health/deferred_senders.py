"""Paces a sender most of whose mail a domain's MX hosts defer, as Gmail does with mail that lacks SPF or DKIM.

Such a 4yz reply is about its message, so other senders are not slowed down. The sender's own mail, new or retried,
goes one message after each pause, because receivers count such attempts against the node's address.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from router.decision import Hop
from router.health.streaks import build_sender_key
from router.pause import Pause
from router.reading import About, Reading

DEFERRED_MIN = 5
"""A sender is paced from this many deferred messages on. With fewer, a few bad messages would delay its other mail."""
MESSAGES_MAX = 16
"""A sender is judged by this many of its latest messages. With more, its pacing ends later after a recovery."""
PAUSE_FIRST_S = 1.0
"""The first pause between two messages of a paced sender. It doubles until one of them is accepted."""
PAUSE_MAX_S = 10.0
"""The longest pause between two messages. With a higher value, the sender's good mail waits longer."""
KEPT_S = 2 * 3600.0
"""A sender is forgotten after this time without a deferral, which is longer than the usual pause between retries."""
SENDERS_MAX = 1000
"""Most pairs of domain and sender that are remembered. The oldest are forgotten first."""


@dataclass(slots=True)
class DeferredSender:
    """The latest mail of one sender to one domain, since the first of it was deferred."""

    address: str
    reply: str = ""
    deferred_at: float = 0.0
    deferred_by_message: dict[str, bool] = field(default_factory=dict)
    """Whether the last attempt of each message was deferred, by its id, oldest first."""
    pause: Pause = field(default_factory=Pause)

    @property
    def is_paced(self) -> bool:
        """Whether at least `DEFERRED_MIN` of the sender's latest messages were deferred, and more than half of them."""
        count = sum(self.deferred_by_message.values())
        return count >= DEFERRED_MIN and 2 * count > len(self.deferred_by_message)

    def add(self, message: str, *, is_deferred: bool) -> None:
        self.deferred_by_message[message] = is_deferred
        if len(self.deferred_by_message) > MESSAGES_MAX:
            del self.deferred_by_message[next(iter(self.deferred_by_message))]


def blames_sender_or_content(reading: Reading | None) -> bool:
    """Return True for a 4yz reply about the sender or the content of a message."""
    if reading is None or reading.permanent or reading.of_stranger:
        return False
    return reading.about in (About.SENDER, About.CONTENT)


class DeferredSenders:
    """The senders with deferred mail, for each domain. Domains are given by their hop ids."""

    def __init__(self) -> None:
        self._senders: dict[tuple[str, str], DeferredSender] = {}
        self.paced_domains: set[str] = set()
        """The domains at which some sender is paced, to be read only."""

    def __bool__(self) -> bool:
        return bool(self._senders)

    def find_paced(self, hop: Hop, sender: str) -> DeferredSender | None:
        found = self._senders.get((hop.id, build_sender_key(sender)))
        return found if found is not None and found.is_paced else None

    def list_paced(self) -> Iterator[tuple[Hop, DeferredSender]]:
        return ((Hop.parse(hop_id), sender) for (hop_id, _), sender in self._senders.items() if sender.is_paced)

    def note_begin(self, hop: Hop, sender: str, now: float) -> None:
        if (paced := self.find_paced(hop, sender)) is not None:
            paced.pause.double(now, PAUSE_FIRST_S, PAUSE_MAX_S)

    def note_deferred(self, hop: Hop, sender: str, message: str, reply: str, now: float, *, is_repeat: bool) -> None:
        """Count a deferral. That of a retry counts only while none of the sender's latest mail has been accepted."""
        record = self._senders.setdefault((hop.id, build_sender_key(sender)), DeferredSender(sender))
        record.reply = reply
        record.deferred_at = now
        if not is_repeat or all(record.deferred_by_message.values()):
            record.add(message, is_deferred=True)
        if record.is_paced:
            self.paced_domains.add(hop.id)
        if len(self._senders) > SENDERS_MAX:
            del self._senders[next(iter(self._senders))]

    def note_accepted(self, hop: Hop, sender: str, message: str) -> None:
        """Count an accepted message, after which the sender's next one may go at once."""
        if (record := self._senders.get((hop.id, build_sender_key(sender)))) is not None:
            record.add(message, is_deferred=False)
            record.pause = Pause()

    def forget_old(self, now: float) -> None:
        self._senders = {key: sender for key, sender in self._senders.items() if now - sender.deferred_at < KEPT_S}
        self.paced_domains = {hop.id for hop, _ in self.list_paced()}
