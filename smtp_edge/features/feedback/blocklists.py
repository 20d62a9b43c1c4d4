"""Decides by the reports from all domains whether a smart host's addresses are on a blocklist. It does no I/O.

A few reports spread over several nodes would show nothing at any of them. So each node shares its counts as a fact,
and every node draws the same conclusion from their sum. A report counts against the time at which the host took its
message. All times are Unix times.

A listed host is not tested, because most messages pass it anyway. It gets its mail back after `LISTED_S`. The earlier
reports then still count, so that the first new ones list it again.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from smtp_edge.base.monitoring.causes import WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.control.shared_facts.journal import Fact, decode_body

KIND = "blame"
PERIOD_S = 300
"""The length of the periods that are counted. At least two are judged together."""
KEPT_S = 6 * 3600
"""Older mail is no evidence. With less, a quiet site would not collect enough reports."""
DOMAINS_MIN = 5
"""A host is listed if reports from this many domains blame its address ..."""
SHARE_MIN = 1 / 20
"""... for this share of its mail, ..."""
SURPLUS_MIN = 4
"""... and for this many messages more than half that share. With fewer, one stray report in a hundred would list it."""
NAMES_MAX = 10
"""The most domains that are named in a period. Reports from further ones are only counted."""
LISTED_S = 80 * 60
"""A host gives way for this long after the last period that shows a listing. With less, more mail bounces."""
WATCHED_S = 30 * 60
"""The warning stays for this much longer, so that a lasting listing is one incident."""


class Period(msgspec.Struct, array_like=True):
    """The recipients whom a host has accepted within `PERIOD_S`. The order of the fields is stored."""

    taken: int = 0
    blamed: int = 0
    domains: dict[str, int] = {}
    """The number of blamed recipients of each domain."""

    def add(self, other: Period) -> None:
        self.taken += other.taken
        self.blamed += other.blamed
        for domain, count in other.domains.items():
            self.domains[domain] = self.domains.get(domain, 0) + count


class HostCounts(msgspec.Struct):
    """What one node has counted for one smart host. The names of the fields are stored."""

    exit: str
    periods: dict[int, Period] = {}
    """The periods by their start."""
    words: str = ""
    """The words of the last report."""
    is_strained: bool = False
    """True if the account's hard bounces or complaints are above their thresholds."""


class Listing(NamedTuple):
    """A smart host that reports have lately shown to be on a blocklist."""

    words: str
    is_strained: bool
    is_on_trial: bool

    @property
    def gives_way(self) -> bool:
        return not (self.is_strained or self.is_on_trial)


class Blocklists:
    """Decides which smart hosts are on a blocklist, from every node's counts of recipients and of blaming reports.

    `node_id` is the id of this node.
    """

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._own: dict[str, HostCounts] = {}
        """This node's counts, by the name of the smart host."""
        self._others: dict[str, HostCounts] = {}
        """The other nodes' counts, by the keys of their facts."""
        self._facts: dict[str, Fact] = {}
        self.listings: dict[str, Listing] = {}
        """The result of the last `judge`, by the name of the smart host."""

    def note_taken(self, host: str, count: int, at_s: float) -> None:
        """Count recipients whom a smart host has accepted."""
        periods = self._own.setdefault(host, HostCounts(host)).periods
        periods.setdefault(_find_start_s(at_s), Period()).taken += count

    def note_blamed(self, host: str, domain: str, words: str, taken_s: float) -> None:
        """Count a report that blames a host's address, unless the mail of its time was not counted."""
        counts = self._own.get(host)
        period = counts.periods.get(_find_start_s(taken_s)) if counts is not None else None
        if counts is None or period is None:
            return
        counts.words = words
        is_named = domain in period.domains or len(period.domains) < NAMES_MAX
        period.add(Period(0, 1, {domain: 1} if is_named else {}))

    def apply(self, fact: Fact) -> None:
        """Take a fact of this module's kind. After a start, the node's own facts restore its counts."""
        counts = decode_body(fact, HostCounts)
        if counts is None:
            return
        self._facts[fact.key] = fact
        if fact.key == self._build_key(counts.exit):
            own = self._own.setdefault(counts.exit, counts)
            own.periods = counts.periods | own.periods
        else:
            self._others[fact.key] = counts

    def review(self, strained: Collection[str], now_s: float) -> list[Fact]:
        """Forget old counts, and return the facts with this node's news about the hosts that reports blame.

        `strained` has the accounts whose hard bounces or complaints are above their thresholds at this node.
        """
        self._forget(now_s)
        for host, own in self._own.items():
            own.is_strained = host in strained
        blamed = self._group_blamed()
        return list(self._build_facts((own for host, own in self._own.items() if host in blamed), now_s))

    def judge(self, now_s: float) -> None:
        """Update the `listings`."""
        blamed = self._group_blamed()
        self.listings = {host: listing for host, counts in blamed.items() if (listing := _judge(counts, now_s))}

    def list_findings(self) -> Iterator[Finding]:
        """Yield a warning for each listed host."""
        for host, listing in self.listings.items():
            text = f"{host} is on a blocklist, as reports from several domains show; {_describe_effect(listing)}"
            advice = "# Ask the provider to have its addresses delisted, or to send your mail from others."
            text = tidy_line(f"{text}: {listing.words}")
            variant = Variant.ON_TRIAL if listing.is_on_trial else Variant.USUAL
            yield Finding(Cause.EXIT_LISTED, host, WARNING, text, advice, variant=variant)

    def _group_blamed(self) -> dict[str, list[HostCounts]]:
        """Return the counts of all nodes for each host that any report blames."""
        by_host = defaultdict(list)
        for counts in (*self._own.values(), *self._others.values()):
            by_host[counts.exit].append(counts)
        return {host: counts for host, counts in by_host.items() if any(map(_has_blame, counts))}

    def _forget(self, now_s: float) -> None:
        self._facts = {key: fact for key, fact in self._facts.items() if now_s < fact.expires_s}
        self._others = {key: counts for key, counts in self._others.items() if key in self._facts}
        for counts in (*self._own.values(), *self._others.values()):
            counts.periods = {start_s: item for start_s, item in counts.periods.items() if now_s < start_s + KEPT_S}

    def _build_facts(self, own: Iterable[HostCounts], now_s: float) -> Iterator[Fact]:
        """Yield a fact for each of the counts that have changed. It is newer even if the clock has gone back."""
        for counts in own:
            key = self._build_key(counts.exit)
            body = msgspec.json.encode(counts).decode()
            known = self._facts.get(key, Fact(KIND, key, 0, 0))
            if body != known.body:
                yield Fact(KIND, key, max(now_s, known.version + 0.001), now_s + KEPT_S, body)

    def _build_key(self, host: str) -> str:
        return f"{host} {self._node_id}"


def _find_start_s(at_s: float) -> int:
    return int(at_s // PERIOD_S) * PERIOD_S


def _has_blame(counts: HostCounts) -> bool:
    return any(period.blamed for period in counts.periods.values())


def _judge(of_nodes: Collection[HostCounts], now_s: float) -> Listing | None:
    """Return the listing that the counts of all nodes show for one host, or None."""
    periods: defaultdict[int, Period] = defaultdict(Period)
    for counts in of_nodes:
        for start_s, period in counts.periods.items():
            periods[start_s].add(period)
    recent = [start_s for start_s in sorted(periods, reverse=True) if now_s < start_s + LISTED_S + WATCHED_S]
    shown_s = next((start_s for start_s in recent if _shows_listing(periods, start_s)), None)
    if shown_s is None:
        return None
    words = max(counts.words for counts in of_nodes if counts.periods.get(shown_s, Period()).blamed)
    return Listing(words, any(counts.is_strained for counts in of_nodes), is_on_trial=now_s >= shown_s + LISTED_S)


def _shows_listing(periods: Mapping[int, Period], last_s: int) -> bool:
    """Return True if the period that starts at `last_s` shows a listing, together with some of those before it.

    The search does not reach behind a time with few reports, so that a stray one revives no listing that has ended.
    """
    if not periods[last_s].blamed:
        return False
    total = Period()
    total.add(periods[last_s])
    for start_s in range(last_s - PERIOD_S, last_s - KEPT_S, -PERIOD_S):
        total.add(periods.get(start_s, Period()))
        if _is_evidence(total):
            return True
        if total.blamed < SHARE_MIN / 2 * total.taken:
            break
    return False


def _is_evidence(total: Period) -> bool:
    """Return True if reports are frequent and from many domains.

    The first domain counts only as much as the second, because its block alone should move only its own mail.
    """
    if len(total.domains) < DOMAINS_MIN:
        return False
    (_, first), (_, second) = Counter(total.domains).most_common(2)
    blamed = total.blamed - first + second
    return blamed >= max(SHARE_MIN * total.taken, SHARE_MIN / 2 * total.taken + SURPLUS_MIN)


def _describe_effect(listing: Listing) -> str:
    if listing.is_strained:
        return "it keeps its mail, whose many bounces or complaints would harm another account"
    if listing.is_on_trial:
        return "it has its mail back, to see whether the listing has ended"
    return "its mail prefers other hosts, if its routes allow any"
