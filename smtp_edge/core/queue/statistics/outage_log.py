"""Records which providers and nodes this node has watched, when they took no mail, and where mail went at the time.

The log has a page for each quarter of an hour, which is stored and pruned with the counts of `tally`. A fault that
returns within `RESUME_S` continues its spell, so the room that a flapping host takes has a bound. Time that no
page covers was not observed. `admin.client.outages` merges the logs of all nodes. This module does no I/O, and its
times are seconds since 1970.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice, pairwise
from operator import attrgetter
from typing import NamedTuple

import msgspec

from smtp_edge.base.monitoring.histogram import BUCKETS, DELAY_BOUNDS_S, Histogram
from smtp_edge.core.queue.statistics.outage_terms import BLIND_S, FLAP_S, Kind
from smtp_edge.core.queue.statistics.tally import LATEST_MAX, QUARTER_S, UNSAVED_MAX, Delivered

RESUME_S = 60
"""A fault that returns within this time continues its spell, with an interruption."""
PAUSES_MAX = 30
"""Most interruptions of a spell whose times are kept. Further ones count only in their sum."""
SLICE_S = 15
"""The longest slice of mail. It is the precision of the counts at a node that does not see an outage itself."""
SLICES_MAX = 90
"""On a page with this many slices, a change of the faults begins no further one."""
LATE_COUNT_S = 10
"""The longest time from a delivery to the look that counts it. Mail that was never stored is counted in batches."""
RENEW_S = 60
"""The time between two writes while nothing happens. After a crash, up to this much counts as not observed."""
REASON_CHARACTERS_MAX = 300

Mail = dict[str, dict[str, dict[int, int]]]
"""Delivered recipients by route, provider and bucket of the delay."""


class Topic(NamedTuple):
    subject: str
    """`host:NAME` or `node:NAME`."""
    kind: str


class Sight(NamedTuple):
    """The details of a fault at one moment."""

    state: str = ""
    reason: str = ""
    routes: tuple[str, ...] = ()
    """The routes whose mail it concerns. None are named if it concerns all mail."""
    age_s: float = 0.0
    """How long the fault has existed, if it is noticed only after a while."""
    untested_s: float = 0.0
    """How long ago a message last met the fault, if only mail can show it."""
    own_s: float = 0.0
    """How long the fault has existed, if other nodes have shown that it is this node's own."""
    unheard: tuple[str, ...] | None = None
    """The members that cannot tell this node of their successes. None stands for all."""
    waiting: int = 0
    """How many deliveries have no way out because of the fault."""
    untested_before_s: float = 0.0
    """How long before its first failure the subject was last known to work."""


class Spell(msgspec.Struct, omit_defaults=True):
    """A period in which a subject was watched or had a fault, with or without interruptions."""

    subject: str
    kind: str
    since_s: float
    until_s: float
    paused_s: float = 0.0
    """The sum of the interruptions."""
    recoveries: int = 0
    has_ended: bool = False
    """True if the node saw the fault end at `until_s`."""
    reasons: dict[str, str] = {}
    """The first reason for each state."""
    routes: tuple[str, ...] = ()
    untested_s: float = 0.0
    """As in `Sight`, at `until_s`."""
    own_since_s: float = 0.0
    """Since when the fault was this node's own, which can be before the spell; 0 if it was not."""
    unheard: tuple[str, ...] | None = None
    """As in `Sight`, at any time. It is None on the pages of releases before 0.6.0."""
    stopped_s: tuple[float, ...] = ()
    """The first and the last moment at which mail waited without a way out, if any did."""
    waiting_max: int = 0
    pauses_s: tuple[float, ...] = ()
    """The start and the end of each interruption. Earlier releases have kept only their sum."""
    untested_before_s: float = 0.0
    """As in `Sight`, at `since_s`."""

    def add_pause(self, since_s: float, until_s: float) -> None:
        if until_s <= since_s:
            return
        self.paused_s = round(self.paused_s + until_s - since_s, 2)
        if len(self.pauses_s) < 2 * PAUSES_MAX:
            self.pauses_s += (round(since_s, 2), until_s)

    def add_stop(self, moments_s: tuple[float, ...]) -> None:
        if known_s := self.stopped_s + moments_s:
            self.stopped_s = min(known_s), max(known_s)

    def add_unheard(self, names: tuple[str, ...] | None) -> None:
        if names is not None:
            self.unheard = tuple(sorted({*names, *(self.unheard or ())}))

    def add_reason(self, state: str, reason: str) -> None:
        """Record a state, and its reason unless one is known. Copies of the spell do not change."""
        if not self.reasons.get(state):
            self.reasons = self.reasons | {state: reason[:REASON_CHARACTERS_MAX].encode(errors="replace").decode()}


class Slice(msgspec.Struct, array_like=True):
    """The mail that was delivered in a short period."""

    since_s: float
    until_s: float
    mail: Mail


class Summary(msgspec.Struct):
    """A page without its slices, which is far quicker to read. No field has the name of one of `tally.Counts`."""

    since_s: float
    until_s: float
    spells: list[Spell] = []
    mail: Mail = {}

    @property
    def start_s(self) -> int:
        """The start of its quarter of an hour."""
        return find_quarter(self.since_s)


class Page(Summary):
    """What a node has seen without interruption in one quarter of an hour."""

    slices: list[Slice] = []

    def copy(self) -> Page:
        """Return a copy that another thread may read. It shares the earlier slices, which are only ever replaced."""
        copy = msgspec.convert(msgspec.to_builtins(msgspec.structs.replace(self, slices=self.slices[-1:])), Page)
        copy.slices[:0] = self.slices[:-1]
        return copy


class OutageLog:
    """The pages that are still in memory. `delays` and `latest` are those of the running `Tally`."""

    def __init__(self, delays: Mapping[tuple[str, str], Histogram], latest: Sequence[Delivered] = ()) -> None:
        self.pages: dict[int, Page] = {}
        """The current page and the unsaved ones, by their numbers."""
        self.seen: Mapping[Topic, Sight] = {}
        """What the last look has found."""
        self.is_due = False
        """True if the pages should be written, even if no counts are."""
        self._delays = delays
        self._latest = latest
        self._counted: dict[tuple[str, str], list[int]] = {}
        self._number = 0
        self._spells: dict[Topic, Spell] = {}
        """The last spell of each topic on the current page."""
        self._copied_s = 0.0

    @property
    def last_look_s(self) -> float:
        """The time of the last look, or infinity before the first one."""
        return self.pages[self._number].until_s if self.pages else math.inf

    def was_blind(self, now_s: float) -> bool:
        """Return True if the time until now was not observed."""
        return not -1 < now_s - self.last_look_s <= BLIND_S

    def record(self, seen: Mapping[Topic, Sight], now_s: float, lapsed: Collection[Topic] = ()) -> None:
        """Record a look at the cluster. What the last look has found is taken to have lasted until now.

        The faults in `lapsed` are no longer seen, although nothing has shown their end.
        """
        now_s = round(now_s, 2)
        if self.was_blind(now_s):
            self.seen = {}
            self._turn_page(now_s)
        page = self.pages[self._number]
        now_s = max(now_s, page.until_s)
        self._extend(page, {*seen, *lapsed}, now_s)
        self._move_late_counts(page, self._count_mail(page, seen))
        for topic in seen.keys() - self.seen.keys():
            self._divide_slice(page, _find_start(seen[topic], now_s))
        has_changed = any(topic.kind != Kind.WATCHED for topic in seen.keys() ^ self.seen.keys())
        if now_s >= page.start_s + QUARTER_S:
            page = self._turn_page(now_s)
        elif now_s - page.slices[-1].since_s >= SLICE_S or (has_changed and len(page.slices) < SLICES_MAX):
            older = (item for item in page.slices[:-2] if item.mail)  # the last ones may still get late counts
            page.slices = [*older, *page.slices[-2:], Slice(now_s, now_s, {})]
        for topic, sight in seen.items():
            self._note(page, topic, sight)
        self.seen = seen
        self.is_due |= has_changed or now_s - max(self._copied_s, page.since_s) >= RENEW_S

    def copy_pages(self) -> dict[int, Page]:
        """Return copies of the pages, which another thread may read."""
        return {number: page.copy() for number, page in self.pages.items()}

    def note_saved(self, pages: Mapping[int, Page]) -> None:
        """Drop the pages that were complete when these copies were made."""
        for number, page in pages.items():
            self._copied_s = page.until_s
            if number < max(pages):
                self.pages.pop(number, None)

    def _turn_page(self, now_s: float) -> Page:
        self.is_due |= bool(self.pages)
        self._number += 1
        self._spells = {}
        self.pages.pop(self._number - UNSAVED_MAX, None)
        self.pages[self._number] = Page(now_s, now_s, slices=[Slice(now_s, now_s, {})])
        return self.pages[self._number]

    def _extend(self, page: Page, unended: Collection[Topic], now_s: float) -> None:
        """Bring a page up to now, and end the spells whose topics are not among the `unended`."""
        page.until_s = now_s
        page.slices[-1].until_s = now_s
        for topic in self.seen:
            spell = self._spells[topic]
            if spell.untested_s:
                spell.untested_s += now_s - spell.until_s
            spell.until_s = now_s
            if topic not in unended:
                spell.has_ended = True
                spell.recoveries += 1

    def _count_mail(self, page: Page, seen: Collection[Topic]) -> int:
        """Add the mail since the last look to the last slice, unless its provider was drained then. Return its amount.

        Such mail was under way when the drain began, and is left out. If the drain has ended, the mail has left after
        that, and is counted at the next look.
        """
        count = 0
        for (route, provider), histogram in self._delays.items():
            before = self._counted.get((route, provider), [0] * BUCKETS)
            drain = Topic(f"host:{provider}", Kind.DRAIN)
            was_drained = drain in self.seen
            if histogram.counts == before or (was_drained and drain not in seen):
                continue
            self._counted[route, provider] = histogram.counts.copy()
            if not was_drained:
                new = {place: n - before[place] for place, n in enumerate(histogram.counts) if n != before[place]}
                add_mail(page.mail, {route: {provider: new}})
                add_mail(page.slices[-1].mail, {route: {provider: new}})
                count += sum(new.values())
        return count

    def _move_late_counts(self, page: Page, count: int) -> None:
        """Move those of the last `count` recipients to earlier slices that were delivered then, and counted late."""
        last = page.slices[-1]
        if len(page.slices) == 1 or last.until_s - last.since_s > LATE_COUNT_S:
            return
        newest = list(islice(reversed(self._latest), count))
        for place, (earlier, later) in enumerate(pairwise(page.slices)):
            if last.since_s - later.since_s <= LATE_COUNT_S:
                last, moved = _take_mail(last, newest, earlier.since_s, later.since_s)
                add_mail(moved, earlier.mail)
                page.slices[place] = Slice(earlier.since_s, earlier.until_s, moved)
        page.slices[-1] = last

    def _divide_slice(self, page: Page, at_s: float) -> None:
        """Begin a slice at an earlier moment, at which a fault has begun, if the times of the mail since are known."""
        place = bisect_left(page.slices, at_s, key=attrgetter("since_s")) - 1
        whole = page.slices[place]
        if place < 0 or at_s >= whole.until_s or len(page.slices) >= SLICES_MAX:
            return
        is_known = len(self._latest) < LATEST_MAX or self._latest[0][0].timestamp() < at_s
        if not is_known:
            return
        end_s = math.inf if whole is page.slices[-1] else whole.until_s  # the time of a look is rounded
        rest, moved = _take_mail(whole, self._latest, at_s, end_s)
        page.slices[place : place + 1] = Slice(whole.since_s, at_s, rest.mail), Slice(at_s, whole.until_s, moved)

    def _note(self, page: Page, topic: Topic, sight: Sight) -> None:
        """Begin, resume or continue the spell of a topic at the end of a page."""
        spell = self._spells.get(topic)
        since_s = page.until_s if topic in self.seen else _find_start(sight, page.until_s)
        if spell is None or not (topic in self.seen or _may_resume(spell, since_s)):
            spell = Spell(topic.subject, topic.kind, since_s, page.until_s, routes=sight.routes)
            spell.untested_before_s = 0.0 if topic in self.seen else round(sight.untested_before_s, 2)
            self._spells[topic] = spell
            page.spells.append(spell)
        elif spell.has_ended:
            proven_s = max(spell.since_s, spell.until_s - spell.untested_s)
            spell.add_pause(proven_s, since_s)
            spell.until_s = page.until_s
            spell.has_ended = False
        spell.untested_s = round(sight.untested_s, 2)
        if sight.waiting:
            spell.waiting_max = max(spell.waiting_max, sight.waiting)
            spell.add_stop((page.until_s,))
        spell.add_unheard(sight.unheard)
        if sight.own_s and not spell.own_since_s:
            spell.own_since_s = round(page.until_s - sight.own_s, 2)
        if sight.state:
            spell.add_reason(sight.state, sight.reason)
            spell.routes = tuple(sorted({*spell.routes, *sight.routes})) if spell.routes and sight.routes else ()


def _take_mail(whole: Slice, delivered: Iterable[Delivered], since_s: float, until_s: float) -> tuple[Slice, Mail]:
    """Return a slice without those of the `delivered` recipients that fall in a period, and the mail that it loses."""
    wanted = Counter((key, bucket) for at, key, bucket in delivered if since_s <= at.timestamp() < until_s)
    kept: Mail = {}
    taken: Mail = {}
    for route, providers in whole.mail.items():
        for provider, buckets in providers.items():
            moved = Counter(buckets) & Counter({bucket: wanted[(route, provider), bucket] for bucket in buckets})
            for mail, counts in ((kept, Counter(buckets) - moved), (taken, moved)):
                if counts:
                    add_mail(mail, {route: {provider: counts}})
    return Slice(whole.since_s, whole.until_s, kept), taken


def _find_start(sight: Sight, now_s: float) -> float:
    """Return when a fault has begun that is seen for the first time."""
    return round(now_s - min(sight.age_s, FLAP_S), 2)


def _may_resume(spell: Spell, since_s: float) -> bool:
    """Return True if a new fault continues a spell. After a fault of the link, it may be one of the provider."""
    return spell.has_ended and not spell.own_since_s and since_s - spell.until_s <= RESUME_S


def find_quarter(at_s: float) -> int:
    """Return the start of the quarter of an hour that contains a moment."""
    return int(at_s) // QUARTER_S * QUARTER_S


def join_spells(pages: Iterable[Summary]) -> list[Spell]:
    """Return the spells of successive pages, and join those that only the end of a page has divided.

    Spells with interruptions stay apart, because only their page says when the interruptions were.
    """
    spells = []
    unfinished: dict[tuple[str, str, float], Spell] = {}
    for spell in (spell for page in pages for spell in page.spells):
        joined = unfinished.pop((spell.subject, spell.kind, spell.since_s), None)
        if joined is None or spell.paused_s or spell.routes != joined.routes:
            joined = msgspec.structs.replace(spell)
            spells.append(joined)
        else:
            joined.until_s = spell.until_s
            joined.untested_s = spell.untested_s
            joined.has_ended = spell.has_ended
            joined.recoveries += spell.recoveries
            joined.own_since_s = joined.own_since_s or spell.own_since_s
            joined.add_stop(spell.stopped_s)
            joined.waiting_max = max(joined.waiting_max, spell.waiting_max)
            joined.add_unheard(spell.unheard)
            for state, reason in spell.reasons.items():
                joined.add_reason(state, reason)
        if not (joined.has_ended or joined.paused_s):
            unfinished[spell.subject, spell.kind, spell.until_s] = joined
    return spells


def count_mail(
    pages: Iterable[Summary], since_s: float, until_s: float, routes: Collection[str], *, only_backlog: bool = False
) -> dict[str, Counter[int]]:
    """Return the recipients of a period by provider and bucket of the delay. Without `routes`, all mail counts.

    `only_backlog` leaves out the mail whose delay is too short for it to have been waiting when the period began.
    """
    counts: dict[str, Counter[int]] = defaultdict(Counter)
    for part in _select_slices(pages, since_s, until_s):
        bucket_min = bisect_left(DELAY_BOUNDS_S, part.since_s - since_s) if only_backlog else 0
        for route in _select_routes(part, routes):
            for provider, buckets in part.mail[route].items():
                for bucket, count in buckets.items():
                    if bucket >= bucket_min:
                        counts[provider][bucket] += count
    return counts


def list_estimated(pages: Iterable[Summary], since_s: float, until_s: float, routes: Collection[str]) -> set[str]:
    """Return the providers whose count for a period is an estimate, because an end of it lies within their slice."""
    parts = (part for page in pages for part in (page.slices if isinstance(page, Page) else [page]))
    divided = (part for part in parts if any(part.since_s < end_s < part.until_s for end_s in (since_s, until_s)))
    return {name for part in divided for route in _select_routes(part, routes) for name in part.mail[route]}


def _select_routes(part: Slice | Summary, routes: Collection[str]) -> set[str]:
    return part.mail.keys() & (routes or part.mail)


def _select_slices(pages: Iterable[Summary], since_s: float, until_s: float) -> Iterator[Slice | Summary]:
    """Yield each slice whose middle lies in a period. A summary counts as one slice."""
    for page in pages:
        if page.since_s < until_s and page.until_s > since_s:
            parts: Iterable[Slice | Summary] = page.slices if isinstance(page, Page) else [page]
            yield from (part for part in parts if since_s <= (part.since_s + part.until_s) / 2 < until_s)


def add_mail(total: Mail, more: Mail) -> None:
    """Add the counts in `more` to `total`."""
    for route, providers in more.items():
        for provider, counts in providers.items():
            sums = total.setdefault(route, {}).setdefault(provider, {})
            for bucket, count in counts.items():
                sums[bucket] = sums.get(bucket, 0) + count
