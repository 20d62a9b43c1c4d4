"""Creates the gossip records that describe this node, and limits how often new versions of them are sent.

Each kind of record has a rate limit. After a quiet time a version is sent at once. Later versions wait for a hold time,
which doubles while changes go on (the back-off of RFC 8405, applied to origination). Urgent versions may bypass the
hold, so that small changes of a score do not delay them: a degradation once in each `bypass_s`, and a withdrawal or a
recovery a few times in a row, each with its own allowance. Flapping links are damped by `advertised` instead.

A node may receive a newer version of one of its own records than it has issued, from before a restart or because its
clock was set back. It then issues all its records again with a higher version (RFC 2328 section 13.4). Two machines
with one key would do that forever, so after a few rounds a duplicate identity is reported and further rounds are
delayed.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass, field, replace

from gossip.linkstate import (
    Key,
    Kind,
    Links,
    LinkState,
    Load,
    NodeId,
    NodeInfo,
    Payload,
    Sessions,
    Urgency,
    Version,
    WaitingMail,
)
from gossip.protocol.advertised import is_return, urgency_of
from gossip.protocol.database import LinkStateDatabase, RecordVerdict
from gossip.settings import GossipSettings
from gossip.wire.codec import LIFETIME_MAX_S, decode_record, encode_body
from gossip.wire.frames import Record
from gossip.wire.payloads import EPOCH_MAX
from gossip.wire.sharding import LimitSizes, fit

PASSES_IN_A_ROW = 4.0
"""How many advertisements of a failed link may skip the rate limit in a row.

Advertisements of a recovered link have a separate allowance of the same size. Each allowance regains one use every
`GossipSettings.hold_bypass_s`.
"""


@dataclass(slots=True)
class Passes:
    """A token bucket that limits how often urgent advertisements may skip the minimum pause between advertisements."""

    left: float = PASSES_IN_A_ROW
    """The tokens that were left at the time `at`."""
    at: float = 0.0

    def due(self, pass_s: float) -> float:
        """Return the monotonic time at which a whole token is available, if one is added every `pass_s` seconds."""
        return self.at + max(0.0, 1 - self.left) * pass_s

    def use(self, pass_s: float, now: float) -> None:
        """Take a token from the bucket, to which one is added every `pass_s` seconds."""
        self.left = min(PASSES_IN_A_ROW, self.left + (now - self.at) / pass_s) - 1
        self.at = now


@dataclass(slots=True)
class AdvertisementRate:
    """Limits how often this node issues new versions of one kind of record."""

    first_s: float
    max_s: float
    quiet_s: float
    bypass_s: float
    hold_s: float = 0.0
    issued_at: float = float("-inf")
    degraded_at: float = float("-inf")
    """When an advertisement of worse link measurements last skipped the minimum pause between advertisements."""
    withdrawals: Passes = field(default_factory=Passes)
    returns: Passes = field(default_factory=Passes)

    def due(self, urgency: Urgency, *, returned: bool = False) -> float:
        """Return the monotonic time from which this node may advertise a change of the given `urgency`.

        Ordinary changes wait for the pause after the last advertisement. Bad news may skip that pause from time to
        time. So may the news that a link works again, for which `returned` is true.
        """
        held = self.issued_at + self.hold_s
        if returned:
            held = min(held, self.returns.due(self.bypass_s))
        if urgency is Urgency.WITHDRAW:
            return min(held, self.withdrawals.due(self.bypass_s))
        if urgency is Urgency.DEGRADE:
            return min(held, self.degraded_at + self.bypass_s)
        return held

    def record_issue(self, urgency: Urgency, now: float, *, returned: bool = False) -> None:
        """Record that a new version of the record was issued, and set the minimum pause before the next one."""
        if now < self.issued_at + self.hold_s:
            self._note_bypass(urgency, now, returned=returned)
        quiet = now - self.issued_at > self.quiet_s
        self.hold_s = self.first_s if quiet or self.hold_s == 0.0 else min(self.max_s, self.hold_s * 2)
        self.issued_at = now

    def _note_bypass(self, urgency: Urgency, now: float, *, returned: bool) -> None:
        """Charge a version that was issued before the end of the hold time to the allowance that let it through."""
        if urgency is Urgency.WITHDRAW and now >= self.withdrawals.due(self.bypass_s):
            self.withdrawals.use(self.bypass_s, now)
        elif urgency is Urgency.DEGRADE and now >= self.degraded_at + self.bypass_s:
            self.degraded_at = now
        elif returned:
            self.returns.use(self.bypass_s, now)


REISSUES_MAX = 3
"""The threshold for concluding that another machine uses this node's key.

A node issues all its records again when a peer has a newer version of one. More than this many such rounds within
`REISSUE_WINDOW_S` are taken as proof.
"""
REISSUE_WINDOW_S = 60.0
"""The period in which the rounds of `REISSUES_MAX` are counted."""
REISSUE_PAUSE_MAX_S = 60.0
"""While another machine uses this node's key, the pause between two rounds doubles up to this value."""


@dataclass(slots=True)
class LocalRecords:
    """This node's records of one kind: the content last issued, and newer content that waits for the rate limit."""

    rate: AdvertisementRate
    pending: tuple[Payload, ...] | None = None
    pending_since: float = 0.0
    urgency: Urgency = Urgency.REFRESH
    returned: bool = False
    """Whether the content that waits to be issued reports that a link or the node takes mail again, which is urgent."""
    issued: tuple[Payload, ...] = ()
    given: tuple[Payload, ...] = ()
    """The content that was published last, before it was shortened."""
    fitted: Sequence[tuple[Payload, list[str]]] = ()
    """The result of `fit` for each payload of `given`."""

    def latest(self) -> tuple[Payload, ...]:
        """Return the newest content, whether it is issued or pending."""
        return self.pending if self.pending is not None else self.issued


@dataclass(slots=True)
class Reissues:
    """Tracks how often this node had to issue all its records again because a peer had newer versions.

    If that keeps happening, another machine uses the same key, and further rounds are delayed.
    """

    times: list[float] = field(default_factory=list)
    pause_until: float = float("-inf")
    pause_s: float = 0.0


class Origination:
    """Creates, signs and stores the gossip records that describe this node.

    `wall` arguments are Unix seconds, used for display and for version numbers.
    """

    def __init__(
        self,
        node_id: NodeId,
        cluster: str,
        certificate: bytes,
        sign: Callable[[bytes], bytes],
        database: LinkStateDatabase,
        members: Sized,
        settings: GossipSettings,
        epoch: int,
        rng: random.Random,
    ) -> None:
        self._node_id = node_id
        self._cluster = cluster
        self.certificate = certificate
        self._sign = sign
        self._database = database
        self._members = members
        self._settings = settings
        self._rng = rng
        self.epoch = epoch
        self._sequence = 0
        self._local = {kind: LocalRecords(_rate_of(kind, settings)) for kind in Kind}
        self._reissues = Reissues()
        self._limit_sizes: LimitSizes = {}
        self._refresh_at = float("inf")
        """When all of this node's records are next issued again so that they do not expire.

        One time serves for all kinds, so that the records can be sent together.
        """
        self.issued: Counter[str] = Counter()

    def resume(self, issued: dict[Kind, tuple[Payload, ...]], now: float) -> None:
        """Treat these payloads as this node's first records, already issued. Simulators use this to start a cluster."""
        self._refresh_at = now + self._refresh_s() * self._rng.random()
        for kind, payloads in issued.items():
            self._local[kind].issued = payloads
            self._sequence += len(payloads)

    def rotate(self, certificate: bytes, sign: Callable[[bytes], bytes]) -> None:
        """Switch to a renewed certificate for the same key, and schedule a NODE record that carries it."""
        self.certificate = certificate
        self._sign = sign
        node = self._local[Kind.NODE]
        if node.latest():
            node.pending = node.latest()
            node.urgency = Urgency.RECOVER
            node.issued = ()

    def advertised_sessions(self) -> frozenset[NodeId]:
        """Return the peers that the last issued SESSIONS record lists."""
        return frozenset(
            peer for item in self._local[Kind.SESSIONS].issued if isinstance(item, Sessions) for peer in item.peers
        )

    def publish(self, kind: Kind, payloads: Sequence[Payload], now: float, *, calm: bool = False) -> list[str]:
        """Queue new content for this node's records of one kind, to be issued when the rate limit allows.

        Return a log message for each part that does not fit into a record. `calm` marks a change as not urgent: it
        removes only sessions that are no longer needed, not ones that have failed.
        """
        local = self._local[kind]
        if tuple(payloads) != local.given:  # a quiet node publishes the same load twice a second
            local.given = tuple(payloads)
            local.fitted = [fit(payload, self._limit_sizes) for payload in payloads]
        fitted = local.fitted
        latest = local.latest()
        wanted = tuple(payload for payload, _ in fitted)
        if kind is Kind.LINKS:  # issue unused shards as empty, or the peers would keep their links
            wanted += (Links(),) * (max(len(latest), len(local.issued)) - len(wanted))
        if wanted == local.issued:
            local.pending = None  # the pending change was undone before it was issued
        elif wanted != latest:
            if local.pending is None:
                local.pending_since = now
            local.pending = wanted
            local.urgency = max(_urgency(local.issued, wanted), Urgency.RECOVER if calm else Urgency.WITHDRAW)
            takes_mail_again = _refuses_mail(local.issued) and not _refuses_mail(wanted)
            local.returned = takes_mail_again or is_return(_links(local.issued), _links(wanted))
        return [text for _, texts in fitted for text in texts]

    def issue_due(self, now: float, wall: int) -> list[Record]:
        """Issue and store the records that are due, and return them."""
        if now < self._reissues.pause_until or not self._local[Kind.NODE].latest():
            return []  # the NODE record comes first: its certificate verifies the others
        records: list[Record] = []
        for kind, local in self._local.items():
            if local.pending is not None and now >= self._due(kind, local):
                records += self._issue(kind, local, local.pending, local.urgency, now, wall)
        if now >= self._refresh_at:
            self._plan_refresh(now)
            for kind, local in self._local.items():
                if local.pending is None and local.issued:
                    records += self._issue(kind, local, local.issued, Urgency.REFRESH, now, wall)
        return records

    def leave(self, waiting: tuple[WaitingMail, ...], now: float, wall: int) -> list[Record]:
        """Issue this node's last records at shutdown. Return an empty list while another machine uses its key."""
        node = self._local[Kind.NODE]
        info = node.latest()[0] if node.latest() else None
        if not isinstance(info, NodeInfo) or now < self._reissues.pause_until:
            return []
        load = self._local[Kind.LOAD]
        latest = load.latest()[0] if load.latest() else None
        last_load, _ = fit(_correct_load(latest if isinstance(latest, Load) else Load(), waiting))
        return [
            *self._issue(Kind.NODE, node, (replace(info, left=True),), Urgency.WITHDRAW, now, wall),
            *self._issue(Kind.LOAD, load, (last_load,), Urgency.WITHDRAW, now, wall),
        ]

    def next_due(self) -> float:
        """Return the monotonic time at which this node's next record is due to be issued."""
        if not self._local[Kind.NODE].latest():
            return float("inf")
        times = [self._due(kind, local) for kind, local in self._local.items() if local.pending is not None]
        return max(min([*times, self._refresh_at]), self._reissues.pause_until)

    def reissue(self, heard: Version, now: float, wall: int) -> tuple[bool, bool]:
        """Schedule new versions of all of this node's records, because a peer holds one with a higher version than this
        node has issued (RFC 2328 13.4).

        Return whether a new epoch began, and whether another machine seems to use this node's key.
        """
        if heard < Version(self.epoch, self._sequence) or now < self._reissues.pause_until:
            return False, False
        reissues = self._reissues
        reissues.times = [at for at in reissues.times if now - at < REISSUE_WINDOW_S] + [now]
        duplicate = len(reissues.times) > REISSUES_MAX
        if duplicate:
            reissues.pause_s = min(REISSUE_PAUSE_MAX_S, max(1.0, reissues.pause_s * 2))
            reissues.pause_until = now + reissues.pause_s * (0.5 + self._rng.random())
        self.epoch = min(EPOCH_MAX, max(heard.epoch + 1, wall))
        self._sequence = 0
        for local in self._local.values():
            if local.latest():
                local.pending = local.latest()
                local.urgency = Urgency.WITHDRAW
                local.issued = ()
                local.rate.issued_at = float("-inf")
        return True, duplicate

    def withdraw_shard(self, key: Key) -> None:
        """Schedule an empty version of a LINKS record that this node no longer uses.

        A peer still has the record from before this node's restart, and would otherwise keep its outdated links.
        """
        local = self._local[Kind.LINKS]
        latest = local.latest()
        if key.kind == Kind.LINKS and latest and key.shard >= len(latest):
            local.pending = latest + (Links(),) * (key.shard + 1 - len(latest))
            local.urgency = Urgency.WITHDRAW

    def _due(self, kind: Kind, local: LocalRecords) -> float:
        """Return the monotonic time from which the pending content of one kind of record may be issued."""
        if kind is Kind.LOAD:
            settings = self._settings
            return local.rate.issued_at + max(settings.load_s, len(self._members) / settings.load_per_s)
        due = local.rate.due(local.urgency, returned=local.returned)
        return max(due, local.pending_since + self._settings.trifle_s) if local.urgency is Urgency.REFRESH else due

    def _plan_refresh(self, now: float) -> None:
        jitter = 1 + self._settings.refresh_jitter * (self._rng.random() * 2 - 1)
        self._refresh_at = now + self._refresh_s() * jitter

    def _refresh_s(self) -> float:
        """Return the mean time between two refreshes of this node's records, which is longer in a large cluster."""
        settings = self._settings
        return min(settings.refresh_max_s, max(settings.refresh_s, len(self._members) / settings.refresh_per_s))

    def _issue(
        self, kind: Kind, local: LocalRecords, payloads: tuple[Payload, ...], urgency: Urgency, now: float, wall: int
    ) -> list[Record]:
        """Sign, store and return a new record for each payload that has changed. A refresh issues all payloads."""
        settings = self._settings
        refresh_s = self._refresh_s()
        lifetime_s = min(LIFETIME_MAX_S, int(settings.lifetime_factor * refresh_s))
        changed = [
            shard
            for shard, payload in enumerate(payloads)
            if urgency is Urgency.REFRESH or shard >= len(local.issued) or local.issued[shard] != payload
        ]
        local.rate.record_issue(urgency, now, returned=local.returned)
        local.pending = None
        local.issued = payloads
        local.returned = False
        if self._refresh_at == float("inf"):
            self._plan_refresh(now)
        records: list[Record] = []
        for shard in changed:
            self._sequence += 1
            payload = payloads[shard]
            body = encode_body(
                Key(self._node_id, kind, shard),
                Version(self.epoch, self._sequence),
                self._cluster,
                payload,
                certificate=self.certificate if kind is Kind.NODE else b"",
                issued_at=wall,
                lifetime_s=lifetime_s,
                urgency=urgency,
            )
            record = decode_record(body, self._sign(body), payload if isinstance(payload, Links) else None)
            verdict, reason = self._database.offer(record, now)
            if verdict is RecordVerdict.UNTRUSTED:  # this node's certificate has expired: no peer would take it
                continue
            assert verdict is RecordVerdict.STORED, reason
            records.append(record)
        self.issued[kind.name.lower()] += len(records)
        return records


def _rate_of(kind: Kind, settings: GossipSettings) -> AdvertisementRate:
    longest = settings.hold_sessions_max_s if kind is Kind.SESSIONS else settings.hold_max_s
    return AdvertisementRate(settings.hold_first_s, longest, settings.hold_quiet_s, settings.hold_bypass_s)


def _urgency(before: tuple[Payload, ...], after: tuple[Payload, ...]) -> Urgency:
    """Return how urgent it is to advertise that the content of one kind of record has changed."""
    first = after[0] if after else None
    match first:
        case Links():
            if not before:
                return Urgency.RECOVER
            urgency = urgency_of(_links(before), _links(after))
            return urgency if urgency is not None else Urgency.REFRESH
        case Sessions(peers=peers):
            was = before[0].peers if before and isinstance(before[0], Sessions) else ()
            return Urgency.WITHDRAW if set(was) - set(peers) else Urgency.RECOVER
        case NodeInfo() as info:
            known = before[0] if before and isinstance(before[0], NodeInfo) else None
            if known is not None and info.cannot_store and not known.cannot_store:
                return Urgency.WITHDRAW  # until peers with the same lack know, they send their clients here
            worse = known is not None and (info.draining, info.overloaded) > (known.draining, known.overloaded)
            return Urgency.DEGRADE if worse else Urgency.RECOVER
    return Urgency.RECOVER


def _correct_load(load: Load, waiting: tuple[WaitingMail, ...]) -> Load:
    """Return `load` with this waiting mail, and without the backlogs of classes whose mail has left meanwhile."""
    class_ids = {mail.class_id for mail in waiting}
    classes = tuple(item for item in load.classes if item.class_id in class_ids)
    return replace(load, classes=classes, waiting=waiting)


def _refuses_mail(payloads: tuple[Payload, ...]) -> bool:
    """Return True if the payloads say that the node is draining or overloaded, or cannot store mail."""
    nodes = (item for item in payloads if isinstance(item, NodeInfo))
    return any(node.draining or node.overloaded or node.cannot_store for node in nodes)


def _links(payloads: tuple[Payload, ...]) -> list[LinkState]:
    return [link for item in payloads if isinstance(item, Links) for link in item.links]
