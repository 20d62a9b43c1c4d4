"""Compares the mail that the demo's nodes accepted with the mail that was delivered. Times are Unix seconds.

It does not trust the nodes: the clients set the ids and digests, and these are compared with what the smart hosts
recorded. The nodes' logs are used only to explain duplicates. The ledger balances if every accepted message arrived
unchanged, and every duplicate has a cause outside the mesh.

A duplicate at an exit (RFC 1047) happens when the sender never sees the reply to the first copy, because the sender,
the receiver or the connection died between the final dot and the reply.
"""

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple

FORMAT = 1
"""The version of the ledger's JSON format. It increases when a key is removed or changes its meaning."""
REASON_WINDOW_S = 2.0
"""A kill explains a duplicate only if the first copy arrived within this time before or after the kill."""


@dataclass(frozen=True, slots=True)
class Submission:
    """The client's record of one message that it submitted: when, to which node, and with what result."""

    message_id: str
    body_sha256: str
    submitted_at: float
    accepted_at: float | None = None
    """The time at which a node answered 250, or None if none did."""
    relay: str = ""
    """The node that answered 250."""
    doubts: tuple[str, ...] = ()
    """The nodes that received the final dot but never answered. The client then tried the next node."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """One copy of a message as a smart host recorded it."""

    message_id: str
    host: str
    at: float
    body_sha256: str
    relay: str
    """The name of the node that delivered this copy."""
    entered: str = ""
    """Where the message entered the mesh, as `NODE QUEUE_ID` from the oldest Received header of a node."""
    is_swallowed: bool = False
    """True if the host has answered 250 while it delivered nothing."""


@dataclass(frozen=True, slots=True)
class Kill:
    """The record of a demo process that was killed with SIGKILL, and when."""

    name: str
    at: float
    back_at: float | None = None


@dataclass(frozen=True, slots=True)
class Doubt:
    """A node's log entry about a connection that was lost between the final dot and the reply."""

    relay: str
    host: str
    at: float


@dataclass(frozen=True, slots=True)
class Reroute:
    """The measurement of how long the nodes kept using a next hop after it was killed."""

    hop: str
    killed_at: float
    last_use_s: float | None
    """Seconds from the kill to the last attempt by a node that still considered the hop usable, or None."""
    seen_s: Mapping[str, float | None]
    """For each node, the seconds from the kill until it marked the hop unusable, or None if it never did."""

    @property
    def everywhere_s(self) -> float | None:
        """Seconds from the kill until every node had marked the hop unusable, or None if one never did."""
        seen = list(self.seen_s.values())
        return max((value for value in seen if value is not None), default=None) if None not in seen else None


@dataclass(frozen=True, slots=True)
class Double:
    """A message that arrived more than once."""

    message_id: str
    hosts: tuple[str, ...]
    reason: str
    """A sentence that explains the duplicate. It is empty if there is no explanation, which fails the demo."""
    kind: str
    """The place at which the duplicate delivery arose: `exit`, `submission` or `mesh`.

    `exit` means that a smart host's reply was lost, and `submission` that a node's reply to the client was lost.
    `mesh` means that nothing explains it, so the nodes are at fault.
    """


@dataclass(frozen=True, slots=True)
class Ledger:
    """The comparison of accepted and delivered messages."""

    submitted: int
    accepted: int
    delivered: int
    """The number of accepted messages that arrived at least once, and were not swallowed."""
    lost: tuple[str, ...]
    """The ids of accepted messages that had not arrived when the ledger was built."""
    changed: tuple[str, ...]
    """The ids of messages that arrived with a different body than was submitted."""
    strangers: tuple[str, ...]
    """The ids of messages that arrived but were never submitted."""
    doubled: tuple[Double, ...]
    unanswered: int
    """The number of submitted messages that never got 250. They may or may not arrive."""
    hosts: Mapping[str, int]
    """The number of copies that each smart host received."""
    shares: Mapping[str, float] = field(default_factory=dict)
    """Each smart host's share, from 0 to 1, of the copies that arrived in the measured time window."""
    rates: Mapping[str, float] = field(default_factory=dict)
    """The capacity of each smart host in messages per second."""
    reroutes: tuple[Reroute, ...] = ()
    kills: tuple[Kill, ...] = ()
    waiting: int | None = 0
    """The number of messages that are still in the nodes' queues, or None if a node does not answer.

    These messages have not arrived, so they are also listed in `lost`.
    """
    burst_share: float | None = None
    """The least time that the hosts' rates allow for a burst, divided by the time until its last message arrived."""
    swallowed: int = 0
    """The number of accepted messages that only a swallowing host has taken."""
    hang_delay_s_max: float | None = None
    """The longest delay of the messages that were submitted while a smart host hung."""

    @property
    def balanced(self) -> bool:
        """True if no message was lost, changed, invented, or duplicated inside the mesh."""
        return not (self.lost or self.changed or self.strangers or self.doubled_in_mesh)

    @property
    def doubled_in_mesh(self) -> int:
        """The number of duplicated messages that no cause outside the mesh explains."""
        return sum(1 for double in self.doubled if double.kind == "mesh")


class _Cause(NamedTuple):
    """Why one extra copy of a message arrived. The fields are those of `Double`."""

    kind: str
    reason: str


def build_ledger(
    submissions: Iterable[Submission],
    arrivals: Iterable[Arrival],
    *,
    burst: Sequence[Submission] = (),
    during_hang: Sequence[Submission] = (),
    kills: Sequence[Kill] = (),
    doubts: Sequence[Doubt] = (),
    reroutes: Sequence[Reroute] = (),
    rates: Mapping[str, float] | None = None,
    window: tuple[float, float] | None = None,
    waiting: int | None = 0,
) -> Ledger:
    """Compare submissions with arrivals. Shares count the arrivals within `window`, or all if it is None.

    `burst` and `during_hang` have further submissions. Each group is measured only if all of it has arrived.
    """
    sent = {submission.message_id: submission for submission in (*submissions, *burst, *during_hang)}
    arrived = _group_by_message(arrivals)
    accepted = {name for name, submission in sent.items() if submission.accepted_at is not None}
    copies = [arrival for group in arrived.values() for arrival in group]
    expected = {name: group for name, group in sorted(arrived.items()) if name in sent}
    repeated = {name: group for name, group in expected.items() if len(group) > 1}
    delivered = accepted & _list_delivered(copies)
    return Ledger(
        submitted=len(sent),
        accepted=len(accepted),
        delivered=len(delivered),
        swallowed=len((accepted & arrived.keys()) - delivered),
        lost=tuple(sorted(accepted - arrived.keys())),
        changed=tuple(name for name, group in expected.items() if _is_changed(sent[name], group)),
        strangers=tuple(sorted(arrived.keys() - sent.keys())),
        doubled=tuple(explain_double(sent[name], group, kills, doubts) for name, group in repeated.items()),
        unanswered=len(sent) - len(accepted),
        hosts=dict(sorted(Counter(arrival.host for arrival in copies).items())),
        shares=count_shares(copies, window),
        rates=dict(rates or {}),
        reroutes=tuple(reroutes),
        kills=tuple(kills),
        waiting=waiting,
        burst_share=_measure_burst(burst, arrived, rates),
        hang_delay_s_max=_measure_longest_delay(during_hang, arrived),
    )


def _group_by_message(arrivals: Iterable[Arrival]) -> dict[str, list[Arrival]]:
    """Return the copies of each message by its id, earliest first."""
    arrived: dict[str, list[Arrival]] = defaultdict(list)
    for arrival in sorted(arrivals, key=lambda arrival: arrival.at):
        arrived[arrival.message_id].append(arrival)
    return arrived


def _list_delivered(copies: Iterable[Arrival]) -> set[str]:
    """Return the ids of the messages of which some copy was not swallowed."""
    return {arrival.message_id for arrival in copies if not arrival.is_swallowed}


def _measure_burst(
    burst: Sequence[Submission], arrived: Mapping[str, Sequence[Arrival]], rates: Mapping[str, float] | None
) -> float | None:
    """Return `Ledger.burst_share`, or None if it cannot be measured. `arrived` has each message's copies in order."""
    if not burst or not rates:
        return None
    if not all(item.message_id in arrived for item in burst):
        return None
    began_at = min(item.submitted_at for item in burst)
    ended_at = max(arrived[item.message_id][0].at for item in burst)
    optimum_s = len(burst) / sum(rates.values())
    return optimum_s / (ended_at - began_at)


def _measure_longest_delay(sent: Sequence[Submission], arrived: Mapping[str, Sequence[Arrival]]) -> float | None:
    """Return the most seconds from a submission to its first copy, or None unless all messages have arrived."""
    if not all(item.message_id in arrived for item in sent):
        return None
    return max((arrived[item.message_id][0].at - item.submitted_at for item in sent), default=None)


def count_shares(arrivals: Iterable[Arrival], window: tuple[float, float] | None = None) -> dict[str, float]:
    """Return each smart host's share of the arrivals, counting only those within `window` if it is given."""
    if window is not None:
        start_at, end_at = window
        arrivals = [arrival for arrival in arrivals if start_at <= arrival.at < end_at]
    counts = Counter(arrival.host for arrival in arrivals)
    return {host: count / counts.total() for host, count in sorted(counts.items())}


def explain_double(
    submission: Submission, arrivals: Sequence[Arrival], kills: Sequence[Kill], doubts: Sequence[Doubt]
) -> Double:
    """Find a cause for each extra copy of a message. One copy without a cause leaves the message unexplained."""
    causes: list[_Cause] = []
    entries = {arrival.entered for arrival in arrivals}
    for before, after in itertools.pairwise(arrivals):
        causes.append(
            _explain_submission(submission, before, after, len(entries))
            or _explain_kill(before, after, kills)
            or _explain_doubt(before, doubts)
            or _Cause("mesh", "")
        )
    kinds = [cause.kind for cause in causes]
    kind = "mesh" if "mesh" in kinds else kinds[0]
    reason = "" if kind == "mesh" else "; ".join(dict.fromkeys(cause.reason for cause in causes))
    return Double(submission.message_id, tuple(arrival.host for arrival in arrivals), reason, kind)


def _is_changed(submission: Submission, arrivals: Sequence[Arrival]) -> bool:
    return any(arrival.body_sha256 != submission.body_sha256 for arrival in arrivals)


def _explain_submission(submission: Submission, before: Arrival, after: Arrival, entries: int) -> _Cause | None:
    """Return the cause of the copy `after` if the client submitted the message twice, or else None.

    `entries` says how many times the message has entered the mesh. Each lost reply explains one further entry.
    """
    if not submission.doubts or before.entered == after.entered or entries > len(submission.doubts) + 1:
        return None
    silent = " and ".join(submission.doubts)
    reason = f"{silent} died before answering the submitter, who sent it again by {submission.relay}"
    return _Cause("submission", reason)


def _explain_kill(before: Arrival, after: Arrival, kills: Sequence[Kill]) -> _Cause | None:
    """Return the cause of the copy `after` if the node or the host of the copy `before` was killed at that time."""
    for kill in kills:
        gap_s = kill.at - before.at
        near = abs(gap_s) <= REASON_WINDOW_S and (kill.back_at is None or before.at <= kill.back_at)
        if not near or after.at < kill.at or kill.name not in (before.relay, before.host):
            continue
        when = f"{abs(gap_s):.2f} s {'after' if gap_s >= 0 else 'before'}"
        if kill.name == before.host:
            return _Cause("exit", f"{kill.name} was killed {when} it wrote the message: its 250 never arrived")
        fate = "the 250 was not yet recorded" if gap_s >= 0 else "nobody was left to receive the 250"
        return _Cause("exit", f"{kill.name} was killed {when} {before.host} wrote the message: {fate}")
    return None


def _explain_doubt(before: Arrival, doubts: Sequence[Doubt]) -> _Cause | None:
    """Return the cause of a further copy if the node has logged that it lost the reply to the copy `before`."""
    for doubt in doubts:
        if doubt.relay == before.relay and doubt.host == before.host and abs(doubt.at - before.at) <= REASON_WINDOW_S:
            reason = f"{before.relay} lost the connection to {before.host} between the final dot and the reply"
            return _Cause("exit", reason)
    return None


# -- reading and writing -----------------------------------------------------------------------------------------------


def parse_arrival(line: str, host: str, relay_names: Mapping[str, str]) -> Arrival:
    """Parse one line of a smart host's ledger file. Raises ValueError if the line is truncated.

    `relay_names` maps EHLO names to display names.
    """
    record = json.loads(line)
    return Arrival(
        message_id=record["id"],
        host=host,
        at=record["at"],
        body_sha256=record["body_sha256"],
        relay=relay_names.get(record["client"], record["client"]),
        entered=_find_entry(record["received"], relay_names),
        is_swallowed=record.get("swallowed", False),
    )


def _find_entry(received: Sequence[str], relay_names: Mapping[str, str]) -> str:
    """Return the node and queue id from the oldest Received header that one of the nodes wrote."""
    for value in reversed(received):
        words = value.replace(";", " ").split()
        by = words[words.index("by") + 1] if "by" in words[:-1] else ""
        queue_id = words[words.index("id") + 1] if "id" in words[:-1] else ""
        if by in relay_names:
            return f"{relay_names[by]} {queue_id}"
    return ""


def read_arrivals(path: Path, host: str, relay_names: Mapping[str, str]) -> list[Arrival]:
    """Read a smart host's ledger file. A truncated last line is skipped, because that message never got 250."""
    lines = path.read_text(encoding="utf-8").split("\n") if path.exists() else []
    return [parse_arrival(line, host, relay_names) for line in lines[:-1] if line]


def to_json(ledger: Ledger) -> dict[str, object]:
    """Convert the ledger to a JSON object. Within one `format`, its keys never change their meaning."""
    return {
        "format": FORMAT,
        "balanced": ledger.balanced,
        "submitted": ledger.submitted,
        "accepted": ledger.accepted,
        "delivered": ledger.delivered,
        "swallowed": ledger.swallowed,
        "unanswered": ledger.unanswered,
        "waiting": ledger.waiting,
        "lost": list(ledger.lost),
        "changed": list(ledger.changed),
        "strangers": list(ledger.strangers),
        "doubled_in_mesh": ledger.doubled_in_mesh,
        "doubled": [asdict(double) for double in ledger.doubled],
        "hosts": {
            host: {
                "copies": ledger.hosts.get(host, 0),
                "rate_mps": ledger.rates.get(host),
                "share": round(ledger.shares.get(host, 0.0), 4),
            }
            for host in sorted({*ledger.hosts, *ledger.rates})
        },
        "reroutes": [
            {
                "hop": reroute.hop,
                "last_use_s": _rounded(reroute.last_use_s),
                "everywhere_s": _rounded(reroute.everywhere_s),
                "seen_s": {relay: _rounded(seen_s) for relay, seen_s in sorted(reroute.seen_s.items())},
            }
            for reroute in ledger.reroutes
        ],
        "burst_share": _rounded(ledger.burst_share),
        "hang_delay_s_max": _rounded(ledger.hang_delay_s_max),
        "kills": [asdict(kill) for kill in ledger.kills],
    }


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 3)


def to_text(ledger: Ledger) -> str:
    """Format the ledger as text for the terminal."""
    lines = [
        f"submitted {ledger.submitted}   accepted {ledger.accepted}   delivered {ledger.delivered}"
        + (f"   swallowed by a smart host {ledger.swallowed}" if ledger.swallowed else "")
        + (f"   unanswered {ledger.unanswered}" if ledger.unanswered else ""),
        f"lost      {_format_ids(ledger.lost)}{_waiting_note(ledger)}",
        f"changed   {_format_ids(ledger.changed)}",
    ]
    if ledger.strangers:
        lines.append(f"strangers {_format_ids(ledger.strangers)}")
    lines += _double_lines(ledger)
    lines += [_share_line(ledger, host) for host in sorted({*ledger.hosts, *ledger.rates})]
    lines += [line for reroute in ledger.reroutes for line in _reroute_lines(reroute)]
    if ledger.burst_share is not None:
        lines.append(f"burst: delivered at {ledger.burst_share:.0%} of the optimum, the capacity of all smart hosts")
    if ledger.hang_delay_s_max is not None:
        lines.append(f"hang: the other smart hosts took each message within {ledger.hang_delay_s_max:.1f} s")
    lines.append("the ledger balances" if ledger.balanced else "THE LEDGER DOES NOT BALANCE")
    return "\n".join(lines)


NAMES_SHOWN_MAX = 10
"""Most message ids that one line of the ledger lists."""


def _format_ids(ids: Sequence[str]) -> str:
    """Return the number of message ids, followed by the first of them."""
    if not ids:
        return "0"
    shown = ", ".join(ids[:NAMES_SHOWN_MAX])
    if len(ids) > NAMES_SHOWN_MAX:
        shown += ", ..."
    return f"{len(ids)}  ({shown})"


def _waiting_note(ledger: Ledger) -> str:
    if not ledger.lost:
        return ""
    return "  not all nodes answer" if ledger.waiting is None else f"  {ledger.waiting} still wait, say the nodes"


def _double_lines(ledger: Ledger) -> list[str]:
    lines = [
        f"doubled   {ledger.doubled_in_mesh} inside the mesh, {len(ledger.doubled) - ledger.doubled_in_mesh} outside"
    ]
    for double in ledger.doubled:
        reason = double.reason or "UNEXPLAINED"
        lines.append(f"          {double.message_id} ({', '.join(double.hosts)}): {reason}")
    return lines


def _share_line(ledger: Ledger, host: str) -> str:
    rate = ledger.rates.get(host)
    total = sum(ledger.rates.values())
    line = (
        f"{host}: {ledger.hosts.get(host, 0)} copies, {ledger.shares.get(host, 0.0):.0%} of the mail with all hosts up"
    )
    return f"{line} (it has {rate / total:.0%} of the capacity)" if rate and total else line


def _reroute_lines(reroute: Reroute) -> list[str]:
    last = "never used again" if reroute.last_use_s is None else f"last used {reroute.last_use_s * 1000:.0f} ms later"
    seen = reroute.everywhere_s
    shown = "not seen by every node" if seen is None else f"shown down by all nodes after {seen * 1000:.0f} ms"
    return [f"time to reroute: {reroute.hop} killed; {last}, {shown}"]
