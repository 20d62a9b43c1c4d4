"""The six laws of routing. Each of the first four compares two simulated runs that differ in one thing.

    provider   Another provider does no harm. Mail that arrives without it also arrives with it, at most 15 s later.
    node       Another node does no harm. Mail fares as on one node that has all providers: all of it arrives, and its
               95th percentile is at most 8 s higher. Some seeds draw a mesh behind a firewall.
    mail       Mail that cannot use a host does not delay the mail that can, by more than 5 s.
    fault      When a fault is over, it is over. Mail that comes 90 s later is as quick as without the fault, within
               5 s, which is about what chance does to one message at a provider with a slow step.
    waiting    Mail that has waited for a host leaves within 45 s after that host accepts comparable mail anywhere.
    bounces    A provider's own fault bounces no good mail, whatever its words (`hard_days.py`). Bad mail still
               bounces, within two hours after the last good mail of its day has left.

While a rate is used up, the order within a backlog does not matter. The laws then compare its throughput, and the delay
of light senders. In return, every backlog must use most of the rate (`rates.py`). A difference between two runs counts
only beyond that between two seeds of the base.

The laws know nothing of the router. `excuses.py` has their exceptions, and `causes.py` the known causes for which they
break.
"""

import math
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from tests.laws import causes, hard_days, ordinary_days, rates
from tests.laws.attempts import watch_attempts
from tests.laws.drawing import (
    BUSY_SEEDS,
    OVER_AFTER_S,
    RESERVE_SEEDS,
    WIDE_SEED_MIN,
    Drawing,
    Pair,
    add_busy_lines,
    add_lines,
    add_reserve,
    find_end_of_faults,
)
from tests.laws.excuses import EXCUSES, IN_BACKLOG, TURN_S, Late, find_excuse
from tests.laws.playing import DRAIN_MAX_S, Run, list_good_bounces, play
from tests.laws.setups import Message, Trouble

EXAMPLES_MAX = 3
TWIN_SEEDS = 10**6
"""This is added to a seed for the second run of the base."""
BY_CHANCE = "within the difference between two seeds of the base"


class Law(NamedTuple):
    draw: Callable[[Drawing], Pair]
    slack_s: float
    """By how much mail may be later in the changed run."""
    percent: float | None = None
    """The percentile that is compared. With None, each message is compared with itself."""
    is_after_faults: bool = False
    """Whether only the mail counts that comes long after the last fault."""


LAWS = {
    "provider": Law(Drawing.another_provider, 15),
    "node": Law(Drawing.another_node, 8, percent=95),
    "mail": Law(Drawing.other_mail, 5),
    "fault": Law(Drawing.past_fault, 5, is_after_faults=True),
    "waiting": Law(Drawing.long_fault, 45),
}
MESH_SEEDS = 4
"""One seed in so many of the law `node` draws a mesh behind a firewall."""
DIRECT_SEEDS = 8
"""One in so many, among the other seeds, draws such a mesh with mail for MX hosts."""
LINES_SEEDS = 7
LINES_REMAINDER = 4
"""A seed with this remainder by `LINES_SEEDS` also draws bandwidths and sizes. That costs more CPU time."""
ORDINARY = "ordinary"
"""The name of the check that has absolute bars, and compares no pair."""
BOUNCES = "bounces"
"""The name of the sixth law, which compares no pair either. The other laws check it in their own runs too."""
CHECKS = (*LAWS, ORDINARY, BOUNCES)


@dataclass(frozen=True)
class Verdict:
    """The judgement of one pair."""

    judged: int
    """The number of messages that the law has compared."""
    excused: Counter[str]
    """The number of late messages for each exception."""
    breach: str
    """What has broken the law, with the set-up, or an empty string if the law holds."""
    known: Sequence[causes.Known] = ()
    """What would have broken the law, but has a known cause."""
    bad_mail: Sequence[tuple[str, float]] = ()
    """The flaw of each bad recipient, with the time until its bounce."""
    is_grave: bool = False
    """Whether good mail has bounced or a node has raised an exception, which no share of the pairs may do."""


class Comparison(NamedTuple):
    """How the mail of one run has fared in another."""

    excused: Counter[str]
    unexcused: list[Late]
    lag_s: float
    """How much longer the backlogs at used-up rates have needed for as many turns."""
    closed_lag_s: float = 0.0
    """The part of that time in which their hosts had had all mail of a hidden minute."""


def check(name: str, seed: int, troubles: Sequence[Trouble] = tuple(Trouble)) -> Verdict:
    """Draw a pair for a law, and judge it. An exception in a node breaks the law too."""
    if name == ORDINARY:
        return judge_ordinary_day(seed)
    if name == BOUNCES:
        return judge_hard_day(seed)
    law = LAWS[name]
    draw = Drawing.partial_mesh if name == "node" and seed % MESH_SEEDS == 0 else law.draw
    if name == "node" and seed % DIRECT_SEEDS == DIRECT_SEEDS - 2:
        draw = Drawing.direct_mesh
    pair = draw(Drawing(f"{name} {seed}", troubles, is_wide=seed >= WIDE_SEED_MIN))
    if seed in BUSY_SEEDS:
        pair = add_busy_lines(pair, f"{name} {seed}")
    elif seed >= WIDE_SEED_MIN and seed % LINES_SEEDS == LINES_REMAINDER:
        pair = add_lines(pair, f"{name} {seed}")
    if seed in RESERVE_SEEDS:
        pair = add_reserve(pair, seed)
    try:
        return judge_waiting(law, pair, seed) if name == "waiting" else judge(law, pair, seed)
    except Exception:
        return Verdict(0, Counter(), "\n".join([traceback.format_exc(), *pair.describe()]), is_grave=True)


def judge_ordinary_day(seed: int) -> Verdict:
    """Draw a day without any fault, and judge it by the bars of `ordinary_days.py`."""
    day = ordinary_days.draw_day(seed)
    breaches = list(ordinary_days.list_breaches(ordinary_days.play_day(day, seed)))
    return Verdict(day.recipients, Counter(), "\n".join([*breaches, str(day)]) if breaches else "")


def judge_hard_day(seed: int) -> Verdict:
    """Draw a day with a provider's fault, and judge its good and its bad mail."""
    day = hard_days.draw_hard_day(seed)
    seen = hard_days.play_hard_day(day, seed)
    breaches = list(hard_days.list_breaches(seen))
    exception = hard_days.find_exception(seen)
    excused = Counter(exception for _ in seen.list_good_bounces() if exception)
    lines = [*breaches, str(day)] if breaches else []
    return Verdict(len(seen.list_good()), excused, "\n".join(lines), bad_mail=list(seen.time_bad_mail()))


def judge(law: Law, pair: Pair, seed: int) -> Verdict:
    """Play both set-ups of a pair, and compare the delays of the mail that arrives in the base."""
    since = find_end_of_faults(pair.changed) + OVER_AFTER_S if law.is_after_faults else 0
    play_base = partial(play, pair.base, seed, prepare=_watch)
    base = play_base(lambda message: message.at >= since)
    judged = {message for message in base.names if message.at >= since and base.delay_s(message) < math.inf}
    changed = play(pair.changed, seed, judged.__contains__, 2 * DRAIN_MAX_S, prepare=_watch)
    found = compare(law, base, changed, judged, since)
    if _list_faults(law, found, len(judged)):
        twin = play_base(judged.__contains__, 2 * DRAIN_MAX_S, mesh_seed=seed + TWIN_SEEDS)
        found = _subtract_chance(found, compare(law._replace(slack_s=0), base, twin, judged, since))
    return conclude(law, pair, found, len(judged), (base, changed))


def compare(law: Law, base: Run, other: Run, judged: set[Message], since: float = 0) -> Comparison:
    """Find the `judged` messages that are later in another run than a law allows, and the exceptions for them.

    The law says nothing about the time before `since`.
    """
    usual_s = _compute_percentile(list(map(base.delay_s, judged)), law.percent) if law.percent and judged else None
    excused: Counter[str] = Counter()
    unexcused = []
    backlog = []
    for message in filter(judged.__contains__, other.names):
        base_s = base.delay_s(message)
        late = Late(message, other, base_s, (base_s if usual_s is None else usual_s) + law.slack_s)
        if other.delay_s(message) <= late.allowed_s:
            continue
        if excuse := find_excuse(late):
            excused[excuse] += 1
        else:
            unexcused.append(late)
        if excuse == IN_BACKLOG:
            backlog.append(late)
    return Comparison(excused, unexcused, *_measure_lag_s(base, other, backlog, since))


def judge_waiting(law: Law, pair: Pair, seed: int) -> Verdict:
    """Play the changed set-up, and judge the light mail that has waited for the end of its first fault.

    Comparable mail is of the same kind, or of any kind if the fault is plainly one of the host or the account. The rate
    has room for the light mail, so a backlog of other mail excuses only the wait for a turn.
    """
    if not pair.changed.faults:
        return Verdict(0, Counter(), "")
    fault = pair.changed.faults[0]
    run = play(pair.changed, seed, lambda message: message.stream.name != "news", prepare=_watch)
    arrivals = {message: message.at + run.delay_s(message) for message in run.names if message.stream.name != "news"}
    waiting = [message for message, at in arrivals.items() if message.at < fault.until <= at]
    excuses = [text for text in EXCUSES if text != IN_BACKLOG]
    excused: Counter[str] = Counter()
    unexcused = []
    for message in waiting:
        alike = [other for other in arrivals if other.stream.name == message.stream.name]
        comparable = alike if fault.trouble is Trouble.UNEXPLAINED else arrivals
        back_at = min(arrivals[other] for other in comparable if arrivals[other] >= fault.until)
        late = Late(message, run, back_at - message.at, law.slack_s)
        if arrivals[message] <= back_at + law.slack_s:
            continue
        if excuse := find_excuse(late._replace(allowed_s=late.base_s + law.slack_s), excuses):
            excused[excuse] += 1
        else:
            unexcused.append(late)
    return conclude(law, pair, Comparison(excused, unexcused, 0), len(waiting), (run,))


def conclude(law: Law, pair: Pair, found: Comparison, judged: int, runs: Sequence[Run]) -> Verdict:
    """Return the verdict on a comparison of so many messages, and on the use of rates and the bounces in its runs."""
    known = []
    if _list_faults(law, found, judged):
        explained = {late.name: cause for late in found.unexcused if (cause := causes.find_cause(late))}
        known += explained.values()
        found = found._replace(unexcused=[late for late in found.unexcused if late.name not in explained])
    if found.lag_s - found.closed_lag_s <= law.slack_s + TURN_S < found.lag_s:
        known.append(causes.Known(causes.NEXT_MINUTE, found.lag_s))
        found = found._replace(lag_s=found.lag_s - found.closed_lag_s)
    faults = _list_faults(law, found, judged)
    bounces = [line for run in runs for line in list_good_bounces(run)]
    faults += bounces
    for run in runs:
        for unused in rates.list_unused_rates(run):
            if cause := next((text for text, applies in causes.OF_UNUSED_RATES.items() if applies(run, unused)), None):
                known.append(causes.Known(cause))
            else:
                faults.append(str(unused))
    return Verdict(
        judged, found.excused, _describe_breach(faults, pair, found.unexcused), known, is_grave=bool(bounces)
    )


def _watch(run: Run) -> None:
    rates.watch_turns(run)
    watch_attempts(run.mesh, run.attempts)


def _measure_lag_s(base: Run, other: Run, backlog: Sequence[Late], since: float) -> tuple[float, float]:
    """Return how much later the providers of a backlog have given as many turns as they delivered in the base.

    Both are counted from the time `since`, so that the turns which a past fault has cost are not. The second value
    is `Comparison.closed_lag_s`.
    """
    names = {provider.name for late in backlog for provider in late.providers}
    delivered = [at for name in names for at in base.mesh.ledger.by_host.get(name, ()) if at >= since]
    if not delivered:
        return 0.0, 0.0
    turns = sorted(at for name in names for at, _ in other.turns.get(name, ()) if at >= since)
    reached_at = turns[len(delivered) - 1] if len(turns) >= len(delivered) else other.mesh.now
    # A base that has left mail behind has needed its whole time, even if its last turns came in a burst.
    is_finished = all(base.has_ended(message) for message in base.names if message.stream == backlog[0].message.stream)
    ended_at = max(delivered) if is_finished else base.mesh.now
    awaited = rates.list_awaited(other.setup, backlog[0].message.stream, ended_at)
    missing = len(delivered) - sum(at <= ended_at for at in turns)
    return reached_at - ended_at, causes.measure_closed_lag_s(other, awaited, ended_at, reached_at, max(0, missing))


def _subtract_chance(found: Comparison, chance: Comparison) -> Comparison:
    """Return what is left of a comparison beyond `chance`, which compares the base with another seed of itself."""
    arrived = [late for late in chance.unexcused if late.run.delay_s(late.message) < math.inf]
    chance_s = max((late.excess_s for late in arrived), default=0.0)
    unexcused = [late for late in found.unexcused if late.run.delay_s(late.message) > late.allowed_s + chance_s]
    excused = found.excused + Counter({BY_CHANCE: len(found.unexcused) - len(unexcused)})
    return Comparison(excused, unexcused, found.lag_s - abs(chance.lag_s), found.closed_lag_s)


def _list_faults(law: Law, found: Comparison, judged: int) -> list[str]:
    """Return a line for each way in which a comparison of so many messages breaks a law."""
    faults = []
    tolerated = judged * (100 - (law.percent or 100)) / 100
    is_missing = any(late.run.delay_s(late.message) == math.inf for late in found.unexcused)
    if is_missing or len(found.unexcused) > tolerated:
        faults.append(f"{len(found.unexcused)} of {judged} messages are too late")
    if found.lag_s > law.slack_s + TURN_S:
        faults.append(f"a backlog needs {found.lag_s:.0f} s longer")
    return faults


def _compute_percentile(values: Sequence[float], percent: float) -> float:
    return sorted(values)[math.ceil(percent / 100 * len(values)) - 1]


def _describe_breach(faults: Sequence[str], pair: Pair, unexcused: Sequence[Late]) -> str:
    """Describe the faults of a pair with its set-up and some examples. Without faults, return an empty string."""
    if not faults:
        return ""
    lines = [*faults, *pair.describe()]
    for late in sorted(unexcused, key=lambda late: late.base_s - late.run.delay_s(late.message))[:EXAMPLES_MAX]:
        delay_s = late.run.delay_s(late.message)
        fate = "bounces" if late.name in late.run.mesh.ledger.bounced else "does not arrive"
        fate = fate if delay_s == math.inf else f"takes {delay_s:.1f} s"
        mail = f"{late.message.stream.name}, at {late.message.at:.1f} s"
        lines.append(f"  {late.name} ({mail}) {fate}; it took {late.base_s:.1f} s")
    return "\n".join(lines)
