"""Counts the mail that enters and leaves the mesh at this node, for each quarter of an hour, for reports and charts.

A message counts as accepted only at its first node, and as delivered only where an exit takes it, so the counts of all
nodes can be added. Volumes, delays and providers are exact. Of senders, recipients and reasons only the most frequent
are kept, so that memory and storage have a bound whatever clients send. Entries with delivery events are not counted.

The counts are made from events and not from the history of messages, because a busy node prunes that within hours.
"""

import enum
import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

import msgspec

from router.class_ids import DIRECT_PREFIX, MX_VIA, split_class_id
from router.hop_ids import HOST_PREFIX, PEER_PREFIX, name_provider
from router.waiting import AND, describe_failure
from smtp_edge.base.monitoring.counters import OTHER
from smtp_edge.base.monitoring.histogram import BUCKETS, Histogram
from smtp_edge.core.queue.cut_through import CutThroughResult
from smtp_edge.core.queue.entry import Claim, DeliveryState, QueueEntry, RecipientOutcome, Settlement
from smtp_edge.core.queue.history_events import (
    HistoryEvent,
)
from smtp_edge.core.queue.late_outcomes import LateOutcome, Later
from smtp_edge.core.queue.search.selection import NULL_SENDER
from smtp_edge.envelope import RefusedMail

QUARTER_S = 900
"""The length of the periods that are counted. Days begin at a quarter of an hour in every time zone."""
FAILED = BUCKETS
"""The place of the failed attempts in a row of counts. The buckets of delays come first."""
BOUNCED = BUCKETS + 1
"""The place of the bounced recipients in a row of counts."""
LATEST_MAX = 5000
"""So many delivered recipients are remembered with their times."""
HISTOGRAMS_MAX = 200
"""The most pairs of a route and an exit that have a histogram. Further ones share one under the names `OTHER`."""
NAMES_MAX = 4000
"""A ranking in memory is shortened when it has more names than this."""
NAMES_KEPT = 500
"""The number of the most frequent names that remain when a ranking is shortened."""
NAMES_STORED = 100
"""The number of names of each ranking that are stored for a quarter of an hour."""
UNSAVED_MAX = 96
"""The most quarters of an hour that stay in memory while they cannot be saved. The oldest are dropped."""
REASON_CHARACTERS_MAX = 120
BOUNCES_KEPT = 5
"""The number of a sender's last bounced messages that are stored for a quarter of an hour."""
DOMAINS_OF = {"senders": "sender_domains", "recipients": "recipient_domains"}
"""The rankings of addresses, each with the ranking of domains that is derived from it."""
FAILING = "failing_recipients"
"""The ranking of the addresses whose mail has bounced, at once or later."""
LATE_VOLUMES = "volumes"
"""The key of `Counts.further` that has the numbers of late outcomes."""
EXPIRED = "still undelivered at the end of its lifetime in the queue"
_VARIABLE = re.compile(r"[@\d]")
_QUOTED = re.compile(r"(?<=: )[45]\d\d[ -].*", re.DOTALL)
_CODES = re.compile(r"\d{3}[ -](?:\d\.\d+\.\d+ )?")

Departure = tuple[str, str, bool]
"""How mail has left: the id of its class, the id of its exit, and whether it was overflow."""


class Share(enum.StrEnum):
    """What is counted for the shares of bounces and complaints. The values are stored."""

    DELIVERED = "delivered"
    REFUSED = "refused"
    BOUNCED = "bounced later"
    COMPLAINED = "complained"


class Whose(enum.StrEnum):
    """For whom such a share is counted. The values are stored."""

    SENDER = "sender"
    PROVIDER = "provider"


def name_share(share: Share, whose: Whose) -> str:
    """Return the key of a ranking in `Counts.further`."""
    return f"{share} by {whose}"


_DELIVERED_BY_SENDER = name_share(Share.DELIVERED, Whose.SENDER)
_REFUSED_BY_SENDER = name_share(Share.REFUSED, Whose.SENDER)
_FURTHER = {FAILING, LATE_VOLUMES, *(name_share(share, whose) for share in Share for whose in Whose)}


class Bounce(NamedTuple):
    """A message that an exit has refused, with the first of its refused recipients."""

    received_s: float
    queue_id: str
    recipient: str
    provider: str
    reply: str


class Counts(msgspec.Struct):
    """The counts of a period as they are stored. The keys are the field names of the admin call `GetReport`."""

    volumes: dict[str, int] = {}
    delays: dict[int, int] = {}
    """The number of deliveries, by the index of the first of `DELAY_BOUNDS_S` that their delay does not exceed."""
    rankings: dict[str, dict[str, int]] = {}
    """The keys of this field and of `volumes` are fixed by the stored format. Others are in `further`."""
    providers: dict[str, int] = {}
    """The delivered recipients, by the name of their smart host. All MX hosts together have the name `mx`."""
    overflow: dict[str, int] = {}
    """The part of `providers` that cheaper hosts would have kept waiting too long."""
    minutes: dict[str, dict[int, list[int]]] = {}
    """For each provider, a row of counts for each minute of the period in which it had mail. Charts show these."""
    further: dict[str, dict[str, int]] = {}
    """All other rankings and volumes."""
    bounces: dict[str, list[Bounce]] = {}
    """The last bounced messages of the senders with the most refusals, each to another address, the oldest first."""
    delivered_s: dict[str, float] = {}
    """When mail was last delivered, or 0, for those senders and for the ones with the most deliveries."""


class Quarter:
    """The running counts of one quarter of an hour. `number` tells it from other counts of the same time."""

    def __init__(self, start_s: int, number: int) -> None:
        self.start_s = start_s
        self.number = number
        self.changed = True
        self.volumes: Counter[str] = Counter()
        self.overflow: Counter[str] = Counter()
        self._minutes = defaultdict[str, dict[int, list[int]]](lambda: defaultdict(lambda: [0] * (BOUNCED + 1)))
        self._rankings: dict[str, Counter[str]] = {}
        self._bounces: dict[str, list[Bounce]] = {}
        self._delivered_s: dict[str, float] = {}
        self._forgotten_s = 0.0
        """When `_delivered_s` was last emptied. A sender that it lacks may have had a delivery until then."""

    def get_row(self, provider: str, at: datetime) -> list[int]:
        """Return a provider's counts of the minute that contains `at`."""
        return self._minutes[provider][int(at.timestamp() - self.start_s) // 60]

    def rank(self, ranking: str, names: Iterable[str]) -> None:
        """Count each of the names once in a ranking."""
        counts = self._rankings.get(ranking)
        if counts is None:
            counts = Counter()
            self._rankings[ranking] = counts
        counts.update(names)
        if len(counts) > NAMES_MAX:
            ordered = counts.most_common()
            self._rankings[ranking] = Counter(dict(ordered[:NAMES_KEPT]))
            if ranking in DOMAINS_OF:  # the domains of the addresses that stay are counted by `summarise`
                self.rank(DOMAINS_OF[ranking], _count_domains(ordered[NAMES_KEPT:]))

    def rank_delivered(self, senders: Sequence[str], recipients: Sequence[str], at: datetime) -> None:
        """Count delivered recipients, and the sender of each."""
        self.rank("recipients", recipients)
        self.rank(_DELIVERED_BY_SENDER, senders)
        self._delivered_s.update(dict.fromkeys(senders, at.timestamp()))
        if len(self._delivered_s) > NAMES_MAX:
            self._delivered_s.clear()
            self._forgotten_s = at.timestamp()

    def add_bounce(self, sender: str, bounce: Bounce) -> None:
        """Remember a bounced message, in place of an earlier one with the same id or recipient."""
        earlier = self._bounces.pop(sender, [])
        others = (item for item in earlier if item.queue_id != bounce.queue_id and item.recipient != bounce.recipient)
        self._bounces[sender] = sorted([*others, bounce])[-BOUNCES_KEPT:]
        if len(self._bounces) > NAMES_KEPT:
            del self._bounces[next(iter(self._bounces))]

    def summarise(self) -> Counts:
        """Return the counts with the `NAMES_STORED` most frequent names of each ranking."""
        rankings = dict(self._rankings)
        for ranking, domains in DOMAINS_OF.items():
            addresses: Counter[str] = Counter()
            for address, count in rankings.get(ranking, Counter()).items():
                addresses[address.lower() or NULL_SENDER] += count
            rankings[ranking] = addresses
            rankings[domains] = _count_domains(addresses.items()) + rankings.get(domains, Counter())
        top = {
            ranking: {_make_storable(name): count for name, count in counts.most_common(NAMES_STORED)}
            for ranking, counts in rankings.items()
        }
        minutes = {name: {minute: row.copy() for minute, row in rows.items()} for name, rows in self._minutes.items()}
        delays: Counter[int] = Counter()
        providers: Counter[str] = Counter()
        for name, rows in minutes.items():
            totals = [sum(column) for column in zip(*rows.values(), strict=True)][:BUCKETS]
            delays.update(dict(enumerate(totals)))
            providers[name] = sum(totals)
        further = {ranking: top.pop(ranking) for ranking in sorted(_FURTHER.intersection(top))}
        counts = Counts(dict(self.volumes), dict(+delays), top, dict(+providers), dict(self.overflow), minutes, further)
        refused = further.get(_REFUSED_BY_SENDER, {})
        counts.bounces = {sender: self._bounces[sender] for sender in refused if sender in self._bounces}
        for sender in (*refused, *further.get(_DELIVERED_BY_SENDER, ())):
            counts.delivered_s[sender] = self._delivered_s.get(sender, self._forgotten_s)
        return counts


type Delivered = tuple[datetime, tuple[str, str], int]
"""When a recipient was delivered, its route and provider, and the bucket of its delay."""


class Tally:
    """The counts of this process that are still in memory. Use it on the event loop only."""

    def __init__(self) -> None:
        self.quarters: dict[int, Quarter] = {}
        """The quarters of an hour that may still change or are not saved, by their start in seconds since 1970."""
        self.arrived_count = 0
        """The number of messages that have arrived since the start, from clients and from peers."""
        self.delays: dict[tuple[str, str], Histogram] = {}
        """The delays of all recipients that were delivered since the start, by route and provider, for the metrics."""
        self.latest: deque[Delivered] = deque(maxlen=LATEST_MAX)
        """The last of those recipients, by which the outage log divides its counts at a moment that has passed."""
        self.on_failure: Callable[[], None] = lambda: None
        """Called when a share of bounces or complaints has risen."""
        self._begun_count = 0

    def add_accepted(self, entries: Sequence[QueueEntry], at: datetime) -> None:
        """Count messages for which this node has taken responsibility. Those from peers were counted before."""
        self.arrived_count += len(entries)
        own = [entry for entry in entries if not entry.trace and not entry.has_events]
        if own:
            quarter = self._touch_quarter(at)
            quarter.volumes["accepted"] += len(own)
            quarter.volumes["accepted_bytes"] += sum([entry.data.size_bytes for entry in own])
            quarter.rank("senders", [entry.envelope.sender for entry in own])

    def add_cut_through(self, relayed: Sequence[CutThroughResult]) -> None:
        """Count a batch of messages that were accepted and relayed without being stored."""
        at = relayed[-1].at
        self.add_accepted([item.new.entry for item in relayed], at)
        addresses: list[str] = []
        senders: list[str] = []
        ends = defaultdict[Departure, list[tuple[datetime, float]]](list)
        for item in relayed:
            end = item.settlement
            delivery = item.new.deliveries[0]
            if end.fates or len(end.notes) > 1:
                self.add_settled(Claim(item.new.entry, delivery, 0), end, item.at)
                continue
            if end.hop.startswith(PEER_PREFIX):
                continue
            delay_s = (item.at - item.new.entry.received_at).total_seconds()
            senders += [item.new.entry.envelope.sender] * len(delivery.recipients)
            for recipient in delivery.recipients:
                addresses.append(recipient.address)
                ends[delivery.class_id, end.hop, end.overflow].append((item.at, delay_s))
        for departure, some in ends.items():
            self._add_delivered(departure, some, at)
        if addresses:
            self._touch_quarter(at).rank_delivered(senders, addresses, at)

    def add_settled(self, claim: Claim, settlement: Settlement, at: datetime) -> None:
        """Count the recipients of a delivery that an attempt has delivered, deferred or bounced."""
        if claim.entry.has_events:
            return
        for note in settlement.notes:
            if note.event == HistoryEvent.ATTEMPT and (provider := name_provider(note.hop)):
                self._touch_quarter(note.at).get_row(provider, note.at)[FAILED] += 1
        provider = name_provider(settlement.hop)
        whole = RecipientOutcome(settlement.state, settlement.reply, claim.delivery.recipients)
        for fate in settlement.fates or (whole,):
            count = len(fate.recipients)
            if fate.state is DeliveryState.DEFERRED:
                self._add_deferral(settlement, fate, at)
            elif fate.state in (DeliveryState.FAILED, DeliveryState.EXPIRED):
                self._add_bounces(claim, settlement, fate, at)
            elif fate.state is DeliveryState.RELAYED and provider:
                delay_s = (at - claim.entry.received_at).total_seconds()
                addresses = [recipient.address for recipient in fate.recipients]
                departure = claim.delivery.class_id, settlement.hop, settlement.overflow
                quarter = self._add_delivered(departure, [(at, delay_s)] * count, at)
                quarter.rank_delivered([claim.entry.envelope.sender] * count, addresses, at)

    def add_cause(self, claim: Claim, cause: str, at: datetime) -> None:
        """Count the recipients of a delivery that has begun to wait for a host's fault or limit."""
        if not claim.entry.has_events:
            self._touch_quarter(at).rank(
                "deferral_reasons", [_generalise_cause(cause)] * len(claim.delivery.recipients)
            )

    def _add_deferral(self, settlement: Settlement, fate: RecipientOutcome, at: datetime) -> None:
        """Count deferred recipients, with their reason unless `add_cause` has just counted that."""
        quarter = self._touch_quarter(at)
        quarter.volumes["deferred"] += len(fate.recipients)
        cause = settlement.wait.cause if settlement.wait is not None else ""
        if cause and any(note.cause == cause for note in settlement.notes):
            return
        reason = _generalise_cause(cause) if cause else _generalise(fate.reply)
        if settlement.hop.startswith(HOST_PREFIX):
            reason = describe_failure(settlement.hop, reason)
        quarter.rank("deferral_reasons", [reason] * len(fate.recipients))

    def add_late(self, entry: QueueEntry, outcome: LateOutcome, *, is_hard: bool) -> None:
        """Count a later bounce or a complaint. `is_hard` is True for a bounce that providers hold against a sender."""
        quarter = self._touch_quarter(outcome.at)
        if not outcome.is_verified:
            quarter.rank(LATE_VOLUMES, ["unverified_reports"])
        elif outcome.kind is Later.COMPLAINED:
            quarter.rank(LATE_VOLUMES, ["complaints"])
            self._add_to_shares(Share.COMPLAINED, entry, outcome.hop, 1, quarter)
        else:
            quarter.rank(LATE_VOLUMES, ["bounced_later"])
            quarter.rank("bounce_reasons", [_generalise(outcome.words)])
            quarter.rank(FAILING, [outcome.recipient.lower()])
            if is_hard:
                self._add_to_shares(Share.BOUNCED, entry, outcome.hop, 1, quarter)

    def _add_bounces(self, claim: Claim, settlement: Settlement, fate: RecipientOutcome, at: datetime) -> None:
        """Count recipients that have failed or expired, and for the shares those whom an exit has refused."""
        count = len(fate.recipients)
        reason = EXPIRED if fate.state is DeliveryState.EXPIRED else fate.reply
        self._add_failure("bounced", "bounce_reasons", reason, count, at)
        quarter = self._touch_quarter(at)
        quarter.rank(FAILING, [recipient.address.lower() for recipient in fate.recipients])
        if provider := name_provider(settlement.hop):
            quarter.get_row(provider, at)[BOUNCED] += count
        note = claim.delivery.wait.refusal
        refused_by = settlement.hop or (note.stay_at if note is not None else "")  # it may bounce without a repeat
        if fate.state is DeliveryState.FAILED and name_provider(refused_by) and not settlement.delivered:
            self._add_to_shares(Share.REFUSED, claim.entry, refused_by, count, quarter)
            if _counts_for_shares(claim.entry) and not _may_answer_stranger(claim.entry):
                quarter.add_bounce(claim.entry.envelope.sender, _describe_bounce(claim.entry, fate, refused_by))

    def _add_to_shares(self, share: Share, entry: QueueEntry, hop: str, count: int, quarter: Quarter) -> None:
        """Count failures against a sender and a provider."""
        if _counts_for_shares(entry):
            quarter.rank(name_share(share, Whose.SENDER), [entry.envelope.sender] * count)
            quarter.rank(name_share(share, Whose.PROVIDER), [name_provider(hop)] * count)
            self.on_failure()

    def add_refused(self, refused: RefusedMail, at: datetime) -> None:
        """Count a negative reply to a client."""
        self._add_failure("refused", "refusal_reasons", refused.reply.line, 1, at)
        self._touch_quarter(at).rank("refused_clients", [refused.client.address])

    def _add_delivered(self, departure: Departure, ends: Sequence[tuple[datetime, float]], at: datetime) -> Quarter:
        """Count a delivered recipient for each time and delay, and return the counts to which they were added."""
        class_id, hop, overflow = departure
        quarter = self._touch_quarter(at)
        provider = name_provider(hop)
        quarter.volumes["delivered"] += len(ends)
        if overflow:
            quarter.overflow[provider] += len(ends)
        key = self._get_delays_key(class_id, provider)
        histogram = self.delays[key]
        row = quarter.get_row(provider, at)
        for ended_at, delay_s in ends:
            bucket = histogram.add(delay_s)
            row[bucket] += 1
            self.latest.append((ended_at, key, bucket))
        return quarter

    def _get_delays_key(self, class_id: str, provider: str) -> tuple[str, str]:
        """Return the key of a route and a provider in `delays`. All direct delivery counts as the route `mx`."""
        route = MX_VIA if class_id.startswith(DIRECT_PREFIX) else split_class_id(class_id)[0]
        key = (route, provider)
        if key not in self.delays:
            key = key if len(self.delays) < HISTOGRAMS_MAX else (OTHER, OTHER)
            self.delays.setdefault(key, Histogram())
        return key

    def _add_failure(self, volume: str, ranking: str, reply: str, count: int, at: datetime) -> None:
        """Add `count` to a volume, such as `bounced`, and to the reply's reason in a ranking."""
        quarter = self._touch_quarter(at)
        quarter.volumes[volume] += count
        quarter.rank(ranking, [_generalise(reply)] * count)

    def _touch_quarter(self, at: datetime) -> Quarter:
        """Return the counts of the quarter of an hour that contains `at`, and mark them as changed."""
        start_s = int(at.timestamp()) // QUARTER_S * QUARTER_S
        quarter = self.quarters.get(start_s)
        if quarter is None:
            if len(self.quarters) >= UNSAVED_MAX:
                del self.quarters[min(self.quarters)]
            self._begun_count += 1
            quarter = Quarter(start_s, self._begun_count)
            self.quarters[start_s] = quarter
        quarter.changed = True
        return quarter


def _counts_for_shares(entry: QueueEntry) -> bool:
    """Return False for a stranger's mail and for a bounce, whose failures count against nobody."""
    return bool(entry.envelope.sender) and not entry.stranger


def _may_answer_stranger(entry: QueueEntry) -> bool:
    """Return True for the mail of a sink, and for mail that is sent on under another sender, as by a list."""
    is_sent_on = bool(entry.trace or entry.parent_id) and entry.as_given.sender != entry.envelope.sender
    return is_sent_on or entry.generation > 0


def _describe_bounce(entry: QueueEntry, fate: RecipientOutcome, hop: str) -> Bounce:
    recipient = _make_storable(fate.recipients[0].address.lower())
    reply = _make_storable(fate.reply[: 2 * REASON_CHARACTERS_MAX])
    return Bounce(entry.received_at.timestamp(), entry.queue_id, recipient, name_provider(hop), reply)


def _make_storable(text: str) -> str:
    return text.encode(errors="replace").decode()


def _count_domains(addresses: Iterable[tuple[str, int]]) -> Counter[str]:
    domains: Counter[str] = Counter()
    for address, count in addresses:
        domains[address[address.rfind("@") + 1 :].lower() or NULL_SENDER] += count
    return domains


@lru_cache(maxsize=256)
def _generalise_cause(cause: str) -> str:
    """Generalise only the replies in the cause of a wait, so that the names and limits of the hosts remain."""
    return AND.join(_QUOTED.sub(lambda reply: _generalise(reply[0]), part) for part in cause.split(AND))


def _generalise(reply: str) -> str:
    """Return a reply without addresses, ids and numbers, so that replies with one reason are counted together."""
    reply = reply.partition(" [about ")[0][: 4 * REASON_CHARACTERS_MAX]  # the note of a deferral has times in it
    codes = _CODES.match(reply)
    prefix = codes[0] if codes else ""
    words = ["..." if _VARIABLE.search(word) else word for word in reply[len(prefix) :].split()]
    return (prefix + " ".join(word for word, _ in groupby(words)))[:REASON_CHARACTERS_MAX] or "no reply"
