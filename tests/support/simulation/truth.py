"""Compares the findings of simulated relays with the truth: the faults that were played, and the mail on the disks.

`fault_trials/findings.md` states the rules. Only the relays' own lists count, so a dead relay must be named by another.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.findings import Finding, merge_findings
from tests.support.simulation.lasting_faults import (
    OF_DISKS,
    OF_HOSTS,
    OF_MESSAGES,
    OF_PROCESSES,
    ORDERS,
    Fault,
    Kind,
    Plan,
    Stage,
)

LOOK_S = 3
COMMITTED_S = 0.01
"""A relay learns of a commit a moment after its disk has it, so mail that was there this long ago may be reported."""
NOTICE_S = 30
"""A fault must have its finding this long after it could first be noticed."""
PROBE_S = 60
"""An exit that gets no mail is probed this often."""
HELD_S = 60
"""Mail that has waited for this long must be explained."""
END_S = 60
"""A finding must have ended this long after its cause. A host that refuses sessions is tried every 45 s."""
WAITS_S = 45
"""From this age on, mail is a cause of `mail-waits`."""
REJOIN_S = 6
"""A relay that was down has this long to reach the others again. Until then it is right to miss them."""
AWAY = OF_PROCESSES | {Kind.ISOLATE}
UNWELL = OF_PROCESSES | OF_DISKS
UNREACHABLE, FAILED = {Cause.NODE_UNREACHABLE}, {Cause.EXIT_DOWN, Cause.EXIT_REFUSING}
OWN_CAUSES: Mapping[Kind, Collection[Cause]] = {
    Kind.HOST_DOWN: {Cause.EXIT_DOWN},
    Kind.HOST_SILENT: {Cause.EXIT_DOWN},
    Kind.HOST_BLOCKED: {Cause.EXIT_DOWN, Cause.LINK_DOWN},
    Kind.SESSIONS_REFUSED: FAILED,
    Kind.ACCOUNT_REFUSED: {Cause.EXIT_REFUSING, Cause.RUN_OF_REFUSALS},
    Kind.ALL_DEFERRED: {Cause.EXIT_REFUSING},
    Kind.RECIPIENTS_DEFERRED: {Cause.EXIT_REFUSING},
    Kind.FULL_DISK: {Cause.OVERLOADED, Cause.QUEUE_FAILS},
    Kind.FAILING_DISK: {Cause.OVERLOADED, Cause.QUEUE_FAILS},
    Kind.KILL: UNREACHABLE,
    Kind.POWER_CUT: UNREACHABLE,
    Kind.FREEZE: UNREACHABLE,
    Kind.ISOLATE: UNREACHABLE,
    Kind.STOP: {Cause.NODE_STOPPED},
    Kind.PEER_BLOCKED: {Cause.LINK_DOWN},
    Kind.DRAIN: {Cause.DRAINING},
    Kind.HOST_DRAIN: {Cause.HOST_DRAINED},
    Kind.PIN: {Cause.PINNED},
    Kind.HOLD: {Cause.MAIL_HELD},
    Kind.STOP_SENDER: {Cause.SENDER_STOPPED},
}
"""The causes that name each kind of fault. Other findings that it may bring about are its consequences."""
ONLY_WITH_MAIL = frozenset({Kind.STOP, Kind.PEER_BLOCKED, Kind.HOLD, Kind.RECIPIENTS_DEFERRED})
"""These need a finding only while mail waits for them. Relays may leave, and may lack a link by design."""
NO_FAILURES = ORDERS | {Kind.RECIPIENTS_DEFERRED}
"""These need not be critical, even if they leave no way out."""
OF_COPIES = (Cause.ONE_COPY, Cause.TAKEOVER_UNCLEAR, Cause.TAKEOVER_BLOCKED, Cause.COPIES_STAY)


@dataclass(slots=True)
class Verdict:
    """What the checks of one seed have found."""

    plan: Plan
    broken: dict[str, str] = field(default_factory=dict)
    """The first breach of each rule: `unnamed`, `interrupted`, `unexplained`, `level`, `groundless` or `lingers`."""
    named_s: dict[Fault, int] = field(default_factory=dict)
    """How long after its beginning each fault was named."""
    ended_s: dict[Fault, int] = field(default_factory=dict)
    """How long after its end each fault was last named."""
    most: defaultdict[Fault, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The most findings and notes that each fault had at one time, at relays that can reach each other."""
    most_anywhere: defaultdict[Fault, set[str]] = field(default_factory=lambda: defaultdict(set))
    """As `most`, but with the two sides of a partition added up."""
    untested: set[Fault] = field(default_factory=set)
    """The faults whose finding has stayed beyond `END_S`, because a relay has sent the host no mail since."""
    held: int = 0
    """How many messages have waited for `HELD_S`."""


def check(plan: Plan, *, logs: bool = False, trace: bool = False) -> Verdict:
    """Play a plan until its findings have ended, and check them. With `trace`, print them whenever they change."""
    stage = Stage(plan, logs=logs)
    watch, shown = _Watch(stage), list[object]()
    over_at = max((fault.ended for fault in plan.faults), default=0)
    with stage.mesh as mesh:
        for now in range(LOOK_S, over_at + 2 * END_S, LOOK_S):
            for _ in range(LOOK_S - 1):
                stage.step()
            stage.step(COMMITTED_S)
            watch.read_disks()
            mesh.run(now - mesh.now)
            found = watch.look(now)
            before, shown = shown, [(it.key, it.level, it.nodes, it.routes) for it in found]
            if trace and shown != before:
                print(f"{now} s, {mesh.queued} waiting:", *(f"\n  {_quote(it)}" for it in found))
            if now > over_at + LOOK_S and not found and mesh.queued <= len(plan.routes):
                break
    return watch.verdict


class _Watch:
    """Applies the rules at each look."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._mesh, self._plan, self.verdict = stage, stage.mesh, stage.plan, Verdict(stage.plan)
        self._now = 0
        self._exposed: dict[Fault, int] = {}
        """When each fault could first be noticed."""
        self._held: set[str] = set()
        self._stored_at: dict[str, float] = {}
        """For each message, the last look before it was on a disk. Until then its client may have been kept waiting."""
        self._just_before: list[tuple[str, str, str]] = []
        """The relay, the route and the name of each message that was on a disk `COMMITTED_S` before the look."""
        self._mail_at = -math.inf
        """When mail was last seen in a queue."""
        self._taken: dict[tuple[Fault, str], int] = {}
        """How many messages a host had accepted from each relay when its refusals ended."""
        self._tested: dict[tuple[Fault, str], int] = {}
        """When the host first accepted another message from that relay."""

    def read_disks(self) -> None:
        """Remember which mail is in the queues just before a look."""
        self._just_before = list(self._list_stored())

    def look(self, now: int) -> list[Finding]:
        """Ask the relays that run, check their findings, and return them merged."""
        self._now, faults = now, self._plan.faults
        asked = [name for name in self._plan.exits if not self._suffers(name, OF_PROCESSES, now - 1)]
        lists = {name: self._mesh.health(name, notes=True) for name in asked}
        merged = merge_findings(finding for found in lists.values() for finding in found)
        self._exposed |= {it: now for it in faults if it not in self._exposed and self._is_exposed(it)}
        waiting = list(self._list_waiting())
        self._mail_at = now if waiting else self._mail_at
        self._note_tests()
        self._check_named(merged)
        self._check_mail(lists, merged, waiting)
        self._check_stops(merged)
        counted = defaultdict[tuple[Fault, str], set[str]](set)
        for name, found in lists.items():
            is_apart = self._suffers(name, AWAY, now - REJOIN_S)
            for finding in found:
                for fault in self._check_cause(name, finding, waiting):
                    counted[fault, name if is_apart else ""].add(finding.key)
                    counted[fault, "*"].add(finding.key)
        for (fault, side), keys in counted.items():
            most = self.verdict.most_anywhere if side == "*" else self.verdict.most
            most[fault] = max(most[fault], keys, key=len)
        return merged

    def _break(self, rule: str, text: str) -> None:
        self.verdict.broken.setdefault(rule, f"at {self._now} s, {text}")

    # -- the truth -----------------------------------------------------------------------------------------------------

    def _suffers(self, relay: str, kinds: Collection[Kind], since: float) -> bool:
        """Return True if a relay has had a fault of one of these kinds at some time from `since` until now."""
        faults = self._plan.faults
        return any(
            it.relay == relay and it.kind in kinds and it.began < self._now and since <= it.ended for it in faults
        )

    def _is_exposed(self, fault: Fault) -> bool:
        """Return True if a fault can be noticed. If a host refuses, some relay must have got three refusals."""
        if fault.reply:
            return len(self._stage.refusals[fault].given) > 2 * len(self._plan.list_owners(fault.hop))
        if fault.kind in (Kind.HOST_DOWN, Kind.HOST_SILENT, Kind.HOST_BLOCKED):
            relays = [fault.relay] if fault.relay else self._plan.list_owners(fault.hop)
            stops = (it for it in self._plan.faults if it.kind is Kind.STOP_SENDER)  # all mail is of that sender
            is_idle = any(it.began < fault.began and self._now <= it.ended for it in stops)
            if is_idle or not any(self._is_needed(fault.hop, relay) for relay in relays):
                return fault.began + PROBE_S <= self._now
        return fault.began <= self._now

    def _is_needed(self, host: str, relay: str) -> bool:
        """Return True if all mail of some route would leave by this link, were there no faults."""
        plan = self._plan
        is_fed = (relays[0] == relay or plan.list_owners(host) == [relay] for relays in plan.entries.values())
        regular = ([it for it in hosts if it not in plan.backups] or list(hosts) for hosts in plan.routes.values())
        return any(fed and hosts == [host] for fed, hosts in zip(is_fed, regular, strict=True))

    def _is_evident(self, fault: Fault) -> bool:
        """Return True if a fault lasts, and no other one has hidden it from the relays during the last `NOTICE_S`."""
        since, plan = self._now - NOTICE_S, self._plan
        if not self._exposed.get(fault, math.inf) <= since or self._now > fault.ended:
            return False
        stops = (it for it in plan.faults if it.kind is Kind.STOP and it.relay == fault.relay)
        if fault.kind is Kind.ISOLATE and any(it.began < fault.began and since <= it.ended for it in stops):
            return False  # the relay has said that it leaves, so nobody tries to reach it
        if fault.kind in AWAY:
            return any(not self._suffers(name, OF_PROCESSES, since) for name in plan.exits if name != fault.relay)
        if fault.kind in OF_DISKS:  # only a write shows it
            return any(relays[0] == fault.relay for relays in plan.entries.values()) and not any(
                it.kind is Kind.DRAIN and it.relay == fault.relay for it in plan.faults
            )
        if any(it.hop == fault.hop != "" and since <= it.ended < self._now for it in plan.faults):
            return False
        witnesses = [fault.relay] if fault.relay else plan.list_owners(fault.hop)
        return not any(self._suffers(name, UNWELL, since) for name in witnesses)

    def _list_failures(self) -> list[Fault]:
        return [it for it in self._plan.faults if it.kind not in NO_FAILURES and self._is_evident(it)]

    def _note_tests(self) -> None:
        """Record when a host that has refused messages first accepts one from each of its relays."""
        for fault in self._plan.faults:
            for relay in self._plan.list_owners(fault.hop) if fault.kind in OF_MESSAGES else ():
                taken = self._mesh.taken(relay, fault.hop)
                if self._now <= fault.ended:
                    self._taken[fault, relay] = taken
                elif taken > self._taken[fault, relay]:
                    self._tested.setdefault((fault, relay), self._now)

    def _find_end(self, fault: Fault, relay: str) -> float:
        """Return when a relay could know that a fault was over.

        Only an accepted message shows that a host takes mail again. An order stays while its end cannot be stored.
        """
        if fault.kind in OF_MESSAGES:
            owners = self._plan.list_owners(fault.hop)
            return max(self._tested.get((fault, it), math.inf) for it in ([relay] if relay in owners else owners))
        others = self._plan.faults if fault.kind in ORDERS else ()
        return max([fault.ended, *(it.ended for it in others if it.kind in UNWELL | AWAY)])

    def _list_stored(self) -> Iterator[tuple[str, str, str]]:
        """Yield the relay, the route and the name of each accepted message in a queue."""
        for name, relay in self._mesh.relays.items():
            for item in relay.read_queue():
                if item.parcel.name in self._mesh.ledger.accepted:
                    yield name, item.class_id, item.parcel.name

    def _list_waiting(self) -> Iterator[tuple[str, str, str, float]]:
        """Yield the relay, the route, the name and the age of each message in a queue."""
        for relay, route, name in self._list_stored():
            since = self._stored_at.setdefault(name, max(self._mesh.ledger.accepted[name], self._now - LOOK_S))
            yield relay, route, name, self._mesh.now - since

    def _names(self, finding: Finding, fault: Fault) -> bool:
        """Return True if a finding is the fault's own. An isolated relay misses all the others."""
        if finding.cause == Cause.CUT_OFF:
            return fault in self._list_cuts(finding.subject)
        if finding.cause not in OWN_CAUSES[fault.kind]:
            return False
        if fault.kind is Kind.ISOLATE:
            return finding.subject == fault.relay or fault.relay in finding.nodes
        if fault.kind is Kind.PEER_BLOCKED:
            return finding.subject == fault.hop and fault.relay in finding.nodes
        if fault.kind is Kind.HOLD:  # held mail may move to another relay
            return True
        return fault.kind is Kind.STOP_SENDER or finding.subject == (fault.route or fault.hop or fault.relay)

    def _list_cuts(self, relay: str) -> list[Fault]:
        """Return the faults that have parted a relay from all others: its isolation, or the loss of each of them."""
        losses = [it for it in self._plan.faults if it.began <= self._now and OWN_CAUSES[it.kind] == UNREACHABLE]
        others = [it for it in losses if it.relay != relay]
        is_alone = len({it.relay for it in others}) == len(self._plan.exits) - 1
        isolations = [it for it in losses if it.relay == relay and it.kind is Kind.ISOLATE]
        return isolations + (others if isolations or is_alone else [])

    def _list_blocking(self, relay: str, route: str, faults: Sequence[Fault]) -> list[Fault]:
        """Return the faults that are part of a smallest set that leaves a relay without a way out for a route."""
        sets = ([it for bit, it in enumerate(faults) if mask >> bit & 1] for mask in range(2 ** len(faults)))
        stops = [set(chosen) for chosen in sets if not self._plan.has_way(relay, route, chosen)]
        return [
            it for it in faults if any(it in chosen and not any(less < chosen for less in stops) for chosen in stops)
        ]

    # -- each fault has its finding ------------------------------------------------------------------------------------

    def _check_named(self, merged: Sequence[Finding]) -> None:
        """Check that each evident fault is named. Of several faults of one host, one may stand for the others."""
        for fault in self._plan.faults:
            if fault.began < self._now and any(self._names(finding, fault) for finding in merged):
                self.verdict.named_s.setdefault(fault, self._now - fault.began)
                self.verdict.ended_s[fault] = max(0, self._now - fault.ended)
            elif fault.kind not in ONLY_WITH_MAIL and self._is_evident(fault):
                alike = [it for it in self._plan.faults if fault.hop and it.hop == fault.hop and not it.route]
                if not any(self._names(finding, it) for it in alike for finding in merged):
                    self._break(
                        "interrupted" if fault in self.verdict.named_s else "unnamed", f"no finding names {fault}"
                    )

    def _check_mail(
        self,
        lists: Mapping[str, Sequence[Finding]],
        merged: Sequence[Finding],
        waiting: Sequence[tuple[str, str, str, float]],
    ) -> None:
        """Check that a finding explains each message that has waited for `HELD_S`, wherever it is now.

        After a takeover, the disk of the absent relay still has the message, but it waits at the heir or has left.
        """
        elsewhere = {name for relay, _, name, _ in waiting if relay in lists}.union(self._mesh.ledger.arrived)
        for relay, route, name, age_s in waiting:
            if age_s < HELD_S or (relay not in lists and name in elsewhere):
                continue
            self._held.add(name)
            self.verdict.held = len(self._held)
            if relay in lists:
                is_stopped = not self._plan.has_way(relay, route, self._list_failures())
                is_explained = any(_explains(finding, route, is_stopped=is_stopped) for finding in lists[relay])
            else:
                is_explained = not lists or any(it.subject == relay or it.cause == Cause.CUT_OFF for it in merged)
            if not is_explained:
                self._break("unexplained", f"no finding says why {name} has waited for {age_s:.0f} s at {relay}")

    def _check_stops(self, merged: Sequence[Finding]) -> None:
        """Check that a route is in a critical finding if failures, not orders, have left a relay without a way out."""
        failures = self._list_failures()
        for relay in self._plan.exits:
            for route in self._plan.routes if not self._suffers(relay, UNWELL, self._now - NOTICE_S) else ():
                is_shown = any(finding.critical and route in finding.routes for finding in merged)
                if not is_shown and not self._plan.has_way(relay, route, failures):
                    self._break("level", f"no critical finding says that {relay} has no way out for {route}")

    # -- each finding has its cause ------------------------------------------------------------------------------------

    def _check_cause(self, relay: str, finding: Finding, waiting: Sequence[tuple[str, str, str, float]]) -> list[Fault]:
        """Check that a relay's finding and its level have a cause, and return the faults that it counts for."""
        begun = [it for it in self._plan.faults if it.began <= self._now]
        recent = [it for it in begun if self._now <= self._find_end(it, relay) + END_S]
        text = _quote(finding)
        if finding.cause == Cause.MAIL_WAITS:
            stored = (it[2] for it in (*waiting, *self._just_before) if it[:2] == (relay, finding.subject))
            offered = (self._mesh.ledger.accepted[name] for name in stored)
            if self._mesh.now - min(offered, default=math.inf) < WAITS_S - 1:
                self._break("groundless", text)
            return self._list_blocking(relay, finding.subject, begun)
        if self._suffers(relay, OF_PROCESSES, self._now - REJOIN_S) and _is_of_absence(finding):
            return [it for it in recent if it.relay == relay and it.kind in OF_PROCESSES]
        causes = self._list_causes(relay, finding, recent)
        self.verdict.untested |= {it for it in causes if it.kind in OF_MESSAGES and self._now > it.ended + END_S}
        if not causes:
            self._break("lingers" if self._list_causes(relay, finding, begun) else "groundless", text)
        elif any(self._plan.has_way(relay, route, recent) for route in finding.routes):
            self._break("level", f"{text}, although there is a way out")
        elif (
            finding.critical
            and finding.cause in FAILED
            and not finding.routes
            and self._now > self._mail_at + 2 * LOOK_S
        ):
            self._break("level", f"{text}, although no mail is affected")
        elif (
            finding.level
            and all(it.kind in ORDERS for it in begun)
            and not (finding.waiting or finding.cause in (*OF_COPIES, Cause.ALL_DRAINED))
        ):
            self._break("level", f"{text}, although it is only an order")
        return causes

    def _list_causes(self, relay: str, finding: Finding, faults: Sequence[Fault]) -> list[Fault]:
        """Return those of `faults` that the finding names, or of which it is a consequence."""
        if own := [it for it in faults if self._names(finding, it)]:
            return own
        if finding.cause == Cause.NO_PATH:
            return self._list_blocking(relay, finding.subject, faults)
        if finding.cause == Cause.THROTTLED:  # the relay really slows down, although the host has no limit
            return [it for it in faults if it.hop == finding.subject and it.reply and it.reply[0].startswith("4")]
        if finding.cause == Cause.MAIL_REFUSED:
            return [it for it in faults if it.kind in OF_HOSTS and it.reply]
        if finding.cause in OF_COPIES and self._plan.copies > 1:
            return [it for it in faults if it.kind in AWAY | OF_DISKS | {Kind.DRAIN, Kind.PEER_BLOCKED}]
        if finding.cause == Cause.ALL_DRAINED:
            return [it for it in faults if it.kind is Kind.DRAIN and it.relay == relay]
        if finding.cause == Cause.STATE_FILE:
            return [it for it in faults if it.kind in OF_DISKS and it.relay == relay]
        if finding.cause == Cause.DRAINS_DIFFER and any(it.kind in UNWELL | AWAY for it in faults):
            return [it for it in faults if it.kind is Kind.HOST_DRAIN and it.hop == finding.subject]
        return []


def _quote(finding: Finding) -> str:
    return f"{finding.key} ({finding.level.word}) at {finding.node}: {finding.describe()}"


def _is_of_absence(finding: Finding) -> bool:
    return finding.cause in (Cause.NODE_UNREACHABLE, Cause.CUT_OFF, Cause.NO_PATH)


def _explains(finding: Finding, route: str, *, is_stopped: bool) -> bool:
    """Return True if a finding says why the mail of a route waits. If a failure stops it, its age is no answer."""
    if finding.cause == Cause.MAIL_WAITS:
        return finding.subject == route and not is_stopped
    of_all_mail = (Cause.QUEUE_FAILS, Cause.TAKEOVER_UNCLEAR, Cause.SENDER_STOPPED, Cause.MAIL_HELD)
    return route in finding.routes or finding.cause in of_all_mail


def describe(verdict: Verdict) -> str:
    """Return the broken rules of a seed, with its faults and the command that replays it."""
    plan = verdict.plan
    lines = [f"seed {plan.seed}: {rule}: {text}" for rule, text in verdict.broken.items()]
    lines += [f"  exits {plan.exits}, routes {plan.routes}, clients {plan.entries}, copies {plan.copies}"]
    lines += [f"  {number}  {fault}" for number, fault in enumerate(plan.faults, 1)]
    return "\n".join([*lines, f"  replay: python3 deploy/run.py bench findings --seed {plan.seed}"])
