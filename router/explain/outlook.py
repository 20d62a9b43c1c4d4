"""Forecasts all classes together over a period, within the rates and quotas of the accounts that they share.

`router.explain.whatif` forecasts one class at one moment. Here the period is cut into phases, each of which ends when a
quota runs out, and the result is the mean of the phases. In each phase, an account's rate is divided among the classes.
Every message is assumed to have one recipient.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from router.decision import Hop
from router.explain.whatif import NEGLIGIBLE_MPS, Forecast, Hypothesis, ListExclusions, exit_capacities, forecast
from router.planning.topology import Arc

PERIOD_S = 3600.0
"""The period of a forecast by default."""


@dataclass(frozen=True, slots=True)
class Account:
    """What the configured limits of a smart host allow the whole cluster."""

    rate_mps: float = math.inf
    budget: float = math.inf
    """The messages that the quotas allow within the period."""
    standby: tuple[str, ...] = ()
    """The node ids of the members on standby, in the order in which they replace direct users that fail."""
    is_spent: bool = False
    """Whether a quota is used up now. It may be renewed within the period."""


@dataclass(frozen=True, slots=True)
class ClassDemand:
    """The links and the mail of one class. `forecast` describes the fields."""

    arcs: Sequence[Arc]
    demand_mps: Mapping[str, float]
    no_transit: frozenset[str] = frozenset()
    relays: Collection[str] = ()
    is_urgent: bool = False
    list_exclusions: ListExclusions | None = None


class _Phase(NamedTuple):
    """A part of the period in which no quota runs out."""

    share: float
    forecasts: Sequence[Forecast]


def forecast_period(
    classes: Sequence[ClassDemand], accounts: Mapping[Hop, Account], hypothesis: Hypothesis, period_s: float
) -> list[Forecast]:
    """Return the mean forecast of each class for the next `period_s` seconds.

    The period is cut into phases, each of which ends when the quota of an account runs out.
    """
    classes = [replace(item, arcs=_replace_users(item.arcs, accounts, hypothesis.relays_down)) for item in classes]
    budgets = {hop: account.budget for hop, account in accounts.items() if account.budget < math.inf}
    rates = {hop: account.rate_mps for hop, account in accounts.items()}
    ends_s: dict[Hop, float] = {}
    phases = []
    since_s = 0.0
    while since_s < period_s:  # each round but the last ends a quota
        forecasts = _share_rates(classes, accounts, rates, hypothesis)
        used_mps = {hop: sum(item.get_delivered_mps(hop) for item in forecasts) for hop in budgets}
        runs_out_s = {hop: since_s + budgets[hop] / mps for hop, mps in used_mps.items() if mps}
        until_s = min([period_s, *runs_out_s.values()])
        phases.append(_Phase((until_s - since_s) / period_s, forecasts))
        for hop, end_s in runs_out_s.items():
            budgets[hop] -= used_mps[hop] * (until_s - since_s)
            if end_s <= until_s:
                ends_s[hop] = end_s
                rates[hop] = 0.0
        since_s = until_s
    return [_average(phases, number, ends_s) for number in range(len(classes))]


def estimate_capacities(arcs: Sequence[Arc], accounts: Mapping[Hop, Account]) -> dict[Hop, float]:
    """Return the messages a second that each exit can take from all nodes together.

    An exit normally counts with the rate that it was seen to sustain. An exit in `accounts` has limits, which may have
    kept that rate low. Each link (arc) to it therefore counts with its estimated capacity if that is higher, and the
    sum is capped at the account's rate. An account that has had no mail is assumed to take its whole rate.
    """
    capacities = exit_capacities(arcs)
    for hop in capacities.keys() & accounts.keys():
        rate_mps = accounts[hop].rate_mps
        to_exit = [arc for arc in arcs if arc.hop == hop]
        is_untried = rate_mps < math.inf and not any(arc.sustained_mmps for arc in to_exit)
        # Links give their rates in thousandths of a message a second.
        estimate_mps = sum(max(arc.sustained_mmps, arc.capacity_mmps) for arc in to_exit) / 1000
        capacities[hop] = rate_mps if is_untried else min(rate_mps, estimate_mps)
    return capacities


def _replace_users(arcs: Iterable[Arc], accounts: Mapping[Hop, Account], down: frozenset[str]) -> list[Arc]:
    """Return the links, with those from a failed node to an account moved to the next member on standby.

    Only a few members connect to an account with tight limits. The forecast assumes that others replace them.
    """
    heirs = {hop: [node for node in account.standby if node not in down] for hop, account in accounts.items()}
    moved = []
    for arc in arcs:
        has_heir = arc.origin in down and heirs.get(arc.hop)
        moved.append(replace(arc, origin=heirs[arc.hop].pop(0)) if has_heir else arc)
    return moved


def _share_rates(
    classes: Sequence[ClassDemand], accounts: Mapping[Hop, Account], rates: Mapping[Hop, float], hypothesis: Hypothesis
) -> list[Forecast]:
    """Forecast each class at one moment, dividing an account's rate among the classes if they would exceed it."""
    capacities = [estimate_capacities(item.arcs, accounts) for item in classes]
    parts = [dict(rates) for _ in classes]
    spent = {hop for hop, account in accounts.items() if account.is_spent}
    while True:  # each round but the last divides the rate of one more account, which is then never exceeded
        forecasts = [
            forecast(
                item.arcs,
                item.demand_mps,
                hypothesis,
                no_transit=item.no_transit,
                relays=item.relays,
                capacities_mps=capacity,
                limits_mps=part,
                list_exclusions=item.list_exclusions,
                spent=spent,
            )
            for item, capacity, part in zip(classes, capacities, parts, strict=True)
        ]
        wanted = {hop: [item.get_delivered_mps(hop) for item in forecasts] for hop in rates}
        exceeded = [hop for hop, mps in rates.items() if sum(wanted[hop]) > mps + NEGLIGIBLE_MPS]
        if not exceeded:
            return forecasts
        hop = exceeded[0]
        for number, mps in _divide(rates[hop], wanted[hop], classes).items():
            parts[number][hop] = mps


def _divide(rate_mps: float, wanted_mps: Sequence[float], classes: Sequence[ClassDemand]) -> dict[int, float]:
    """Return each class's part of a rate, by its number: urgent classes first, and otherwise max-min fair."""
    parts = {}
    for is_urgent in (True, False):
        numbers = [number for number, item in enumerate(classes) if item.is_urgent == is_urgent]
        for served, number in enumerate(sorted(numbers, key=wanted_mps.__getitem__)):
            parts[number] = min(wanted_mps[number], rate_mps / (len(numbers) - served))
            rate_mps -= parts[number]
    return parts


def _average(phases: Sequence[_Phase], number: int, ends_s: Mapping[Hop, float]) -> Forecast:
    """Return the mean forecast of the class with the index `number`, weighting each phase by its share of the time.

    `ends_s` says when the quotas of exits run out. The exits' capacities are those of the first phase.
    """
    delivered: dict[Hop, float] = defaultdict(float)
    moved: dict[tuple[str, str], float] = defaultdict(float)
    for share, forecasts in phases:
        for item in forecasts[number].exits:
            delivered[item.hop] += share * item.delivered_mps
        for sender, receiver, mps in forecasts[number].transfers:
            moved[sender, receiver] += share * mps
    first = phases[0].forecasts[number]
    exits = [replace(item, delivered_mps=delivered[item.hop], runs_out_s=ends_s.get(item.hop)) for item in first.exits]
    return replace(
        first,
        delivered_mps=sum(delivered.values()),
        bound_mps=sum(share * forecasts[number].bound_mps for share, forecasts in phases),
        exits=tuple(exits),
        transfers=tuple((*ends, mps) for ends, mps in sorted(moved.items())),
    )
