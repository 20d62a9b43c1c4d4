"""Three relays that keep copies of each other's mail, in virtual time. The rules are the product's, the rest a model.

One relay at a time is killed, loses its disk, freezes, or is cut off, and comes back. Clients go on sending mail to
all, and each relay sends what waits to one exit, which can always be reached: the worst case for doubles.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass, field

from gossip.linkstate import NodeId
from gossip.status import Standing
from smtp_edge.copies.owner import Group, Owner
from smtp_edge.copies.rules import (
    Verdict,
    Word,
    find_sure_until,
    is_dead,
    judge_owner_away,
    judge_owner_present,
    rank_keepers,
)

TICK_S = 0.1
SILENCE_S = 3.0
"""Gossip loses a relay after so much silence."""
HELLO_S = 1.0
FLIGHT_S = (0.01, 0.3)
HOLD_S = 30.0
COPIED_TOGETHER = 3
"""Messages in a tick, while waiting mail is copied to a new keeper."""
Changes = list[tuple[str, int]]
"""`put` or `end` of a message, or `whole`."""


@dataclass
class Kept:
    """The copies of a queue."""

    owner: NodeId
    session: int = 0
    latest: int = 0
    opened: int = 0
    waiting: dict[int, int] = field(default_factory=dict)
    """Message -> the session that sent it last."""
    ended: dict[int, int] = field(default_factory=dict)
    taken: set[int] | None = None
    stream: object = None


class Relay:
    """Its disk is `queue`, `waiting`, `keepers`, `session` and `kept`; the rest ends with the process."""

    def __init__(self, name: str, now: float) -> None:
        self.node, self.up, self.frozen = NodeId(name), True, False
        self.heard: dict[NodeId, float] = {}
        self.confirmed: dict[NodeId, float] = {}
        self.away: dict[NodeId, float] = {}
        self.clear_disk()
        self.start(now)

    def clear_disk(self) -> None:
        self.queue, self.waiting, self.session = f"{self.node}{random.random()}", dict[int, None](), 0
        self.keepers: list[NodeId] = []
        self.kept: dict[str, Kept] = {}

    def start(self, now: float) -> None:
        self.up, self.flying = True, list[tuple[float, int]]()
        self.owner = Owner[Changes](self.keepers, HOLD_S, now)
        self.outbox, self.stream, self.answers = list[Group[Changes]](), None, list[int]()
        self.to_copy: list[int] | None = None
        self.heard, self.confirmed, self.away = {}, {}, {}
        for kept in self.kept.values():
            kept.stream = None

    @property
    def alive(self) -> bool:
        return self.up and not self.frozen


class Model:
    """Run it with a seed."""

    def __init__(self, seed: int) -> None:
        self.rng, self.now = random.Random(seed), 100.0
        random.seed(seed)
        self.relays = {NodeId(name): Relay(name, self.now) for name in "ABC"}
        self.cut: set[frozenset[NodeId]] = set()
        self.accepted, self.arrived = set[int](), Counter[int]()
        self.numbers = itertools.count()
        self.exit_open = True

    def linked(self, a: Relay, b: Relay) -> bool:
        return a.alive and b.alive and frozenset({a.node, b.node}) not in self.cut

    # -- gossip --------------------------------------------------------------------------------------------------------

    def gossip(self, relay: Relay) -> None:
        for other in self.relays.values():
            if other is relay:
                continue
            if self.linked(relay, other):
                relay.heard[other.node], relay.confirmed[other.node] = self.now, self.now - HELLO_S
            elif not other.up and frozenset({relay.node, other.node}) not in self.cut:
                relay.heard.pop(other.node, None)  # its port refuses
        direct = {node for node, at in relay.heard.items() if self.now - at < SILENCE_S}
        reached = direct | {
            node
            for peer in direct
            for node, at in self.relays[peer].heard.items()
            if self.relays[peer].alive and self.now - at < SILENCE_S and node != relay.node
        }
        for node in self.relays:
            if node in reached:
                relay.away.pop(node, None)
            elif node != relay.node:
                relay.away.setdefault(node, self.now)

    def standing(self, relay: Relay) -> Standing:
        latest = max(relay.confirmed.values(), default=-math.inf)
        heard = {
            node: relay.confirmed.get(node, latest)
            for node in self.relays
            if node != relay.node and node not in relay.away
        }
        return Standing(3, heard, {node: self.now - at for node, at in relay.away.items()})

    # -- the owner's side ----------------------------------------------------------------------------------------------

    def accept(self, relay: Relay) -> None:
        """A client sends a message. It counts when it is answered."""
        number = next(self.numbers)

        def answer(kept: bool) -> None:
            if relay.alive:
                self.accepted.add(number)

        relay.waiting[number] = None
        self.commit(relay, [("put", number)])
        relay.owner.when_kept(answer)

    def commit(self, relay: Relay, changes: Changes) -> None:
        group = relay.owner.add(changes, sum(kind == "end" for kind, _ in changes))
        if group is not None:
            relay.outbox.append(group)

    def serve(self, relay: Relay) -> None:
        """Ask former keepers, and open a session or go on with one."""
        owner = relay.owner
        here = [node for node in self.standing(relay).heard_at if self.linked(relay, self.relays[node])]
        for node in [node for node in owner.unasked if node in here and owner.current not in (None, node)]:
            self.open(relay, self.relays[node])
        keeper = self.relays.get(owner.current) if owner.current is not None else None
        if keeper is not None:
            kept = keeper.kept.get(relay.queue)
            if owner.is_silent(self.now) or (
                self.linked(relay, keeper) and (kept is None or kept.stream is not relay.stream)
            ):
                owner.lose(keeper.node, self.now, avoid=True)
                return
            for number in relay.answers:
                owner.confirm(number, self.now)
            relay.answers = []
            self.copy_waiting(relay)
            self.send(relay, keeper)
            return
        chosen = owner.choose(rank_keepers(relay.node, here), self.now)
        if chosen is not None:
            owner.name_keeper(chosen)
            relay.keepers = list(owner.keepers)
            self.open(relay, self.relays[chosen])
            relay.stream = self.relays[chosen].kept[relay.queue].stream
            relay.outbox, relay.answers = list(owner.groups), []
            owner.open(chosen)
            relay.to_copy = list(relay.waiting)

    def copy_waiting(self, relay: Relay) -> None:
        """Copy some of the mail that waited when the session began; when all is copied, say so."""
        if relay.to_copy is None:
            return
        now, relay.to_copy = relay.to_copy[:COPIED_TOGETHER], relay.to_copy[COPIED_TOGETHER:]
        self.commit(relay, [("put", number) for number in now if number in relay.waiting])
        if not relay.to_copy:
            relay.to_copy = None
            self.commit(relay, [("whole", 0)])
            relay.owner.when_kept(lambda kept: self.note_whole(relay) if kept else None)

    def note_whole(self, relay: Relay) -> None:
        relay.owner.note_whole()
        relay.keepers = list(relay.owner.keepers)

    def open(self, relay: Relay, keeper: Relay) -> None:
        relay.session += 1
        kept = keeper.kept.setdefault(relay.queue, Kept(relay.node))
        kept.stream, kept.opened = object(), relay.session
        if kept.taken is not None:
            lost = [number for number in kept.taken if number in relay.waiting]
            for number in lost:
                del relay.waiting[number]
            self.commit(relay, [("end", number) for number in lost])
            kept.taken, kept.waiting = None, {}
        relay.owner.note_answer(keeper.node, self.now)

    def send(self, relay: Relay, keeper: Relay) -> None:
        if not self.linked(relay, keeper):
            for group in relay.outbox:
                group.sent_at = min(group.sent_at, self.now)
            return
        kept = keeper.kept[relay.queue]
        for group in relay.outbox:
            group.sent_at = self.now
            for kind, number in group.changes:
                if kind == "put":
                    kept.waiting[number] = kept.latest = kept.opened
                elif kind == "end":
                    kept.waiting.pop(number, None)
                    kept.ended[number] = kept.opened
                else:
                    kept.session = kept.latest = kept.opened
                    kept.ended = {}
                    kept.waiting = {n: s for n, s in kept.waiting.items() if s == kept.opened}
            relay.answers.append(group.number)
        relay.outbox = []

    def deliver(self, relay: Relay) -> None:
        """Attempts end, and new ones begin."""
        ended = [number for at, number in relay.flying if at <= self.now]
        relay.flying = [item for item in relay.flying if item[0] > self.now]
        for number in ended:
            self.arrived[number] += 1
            relay.waiting.pop(number, None)
        if ended:
            self.commit(relay, [("end", number) for number in ended])
        under_way = {number for _, number in relay.flying}
        for number in [n for n in relay.waiting if n not in under_way][:3]:
            if self.exit_open and relay.owner.may_send(self.now) and len(under_way) < 5:
                relay.flying.append((self.now + self.rng.uniform(*FLIGHT_S), number))
                under_way.add(number)

    # -- the keeper's side ---------------------------------------------------------------------------------------------

    def look(self, relay: Relay) -> None:
        standing = self.standing(relay)
        for queue, kept in list(relay.kept.items()):
            verdict = Verdict.KEEP
            if kept.owner in standing.heard_at:
                owner = self.relays[kept.owner]
                if self.linked(relay, owner) and (owner.queue != queue or kept.stream is not owner.stream):
                    verdict = judge_owner_present(queue, self.ask(relay, owner, queue, kept.owner))
            elif is_dead(standing, kept.owner) and kept.taken is None:
                others = [self.relays[node] for node in standing.heard_at]
                words = [self.ask(relay, other, queue, kept.owner) for other in others if self.linked(relay, other)]
                verdict = judge_owner_away(kept.latest, words, standing, alone=False)
            if verdict is Verdict.TAKE_OVER and kept.taken is None:
                for other in (self.relays[node] for node in standing.heard_at):
                    if self.linked(relay, other) and queue in other.kept:
                        newer = other.kept[queue]
                        for number, session in list(kept.waiting.items()):
                            known = max(newer.session, newer.waiting.get(number, 0), newer.ended.get(number, 0))
                            if known > session:
                                del kept.waiting[number]
                kept.taken, kept.stream = set(kept.waiting), None
                relay.waiting |= dict.fromkeys(kept.waiting)
                self.commit(relay, [("put", number) for number in kept.waiting])
            elif verdict is not Verdict.KEEP:
                del relay.kept[queue]

    def ask(self, asking: Relay, relay: Relay, queue: str, owner: NodeId) -> Word:
        session = relay.kept[queue].session if queue in relay.kept else 0
        return Word(is_dead(self.standing(relay), owner), session, relay.queue, asking.node in relay.keepers)

    # -- time ----------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        self.now += TICK_S
        for relay in self.relays.values():
            if relay.alive:
                self.gossip(relay)
        for relay in self.relays.values():
            if not relay.alive:
                continue
            relay.owner.judge(find_sure_until(self.standing(relay), alone=False), self.now)
            relay.owner.tire(self.now)
            if relay.owner.current in relay.owner.unasked and not relay.owner.groups:
                self.commit(relay, [])
            self.serve(relay)
            self.look(relay)
            self.deliver(relay)

    def run(self, seconds: float, rate: float = 0.0) -> None:
        """Let time pass, with so many new messages a second at each relay."""
        until = self.now + seconds
        while self.now < until:
            for relay in self.relays.values():
                if relay.alive and self.rng.random() < rate * TICK_S:
                    self.accept(relay)
            self.step()

    def settle(self) -> None:
        """Let time pass until nothing waits and each relay has a keeper, for a minute at most."""
        until = self.now + 60
        while self.now < until and any(relay.waiting or not relay.owner.whole for relay in self.relays.values()):
            self.run(1)

    # -- faults --------------------------------------------------------------------------------------------------------

    def kill(self, relay: Relay, *, disk: bool) -> None:
        relay.up = False
        for _, number in relay.flying:
            self.arrived[number] += self.rng.random() < 0.5  # the exit had it already
        relay.flying = []
        if disk:
            relay.clear_disk()

    def freeze(self, relay: Relay, *, frozen: bool) -> None:
        relay.frozen = frozen
        if not frozen:
            relay.heard = dict.fromkeys(relay.heard, self.now)  # gossip suspects nobody after a pause

    def isolate(self, relay: Relay) -> None:
        self.cut = {frozenset({relay.node, other}) for other in self.relays if other != relay.node}
