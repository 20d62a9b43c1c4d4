"""After any history of steps, each kind of queue has the deliveries, holds and content of the model."""

import asyncio
import itertools
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from hypothesis import note

from router.policy import RoutePolicy
from router.priority import Priority
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.settings import NodeSettings, RouteSettings, Settings, SmartHostSettings
from smtp_edge.control.queue_commands import QueueCommands
from smtp_edge.control.queue_transitions import TRANSITIONS, OrderAction, QueueOrder
from smtp_edge.core.queue.entry import Claim, ClassGroup, DeliveryState, NewEntry, Reclassification, Settlement
from smtp_edge.core.queue.search.selection import PlannedMessage, Selection, digest_address
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.wait import Hold, Holder
from smtp_edge.envelope import MailData, Recipient
from tests.models.histories import Dice, histories
from tests.models.queue_backends import SETTINGS, InPostgreSQL, InSQLite, WithCopies
from tests.models.queue_model import Delivery, Key, QueueModel
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.queue.builders import HEADER, build_new, build_note
from tests.unit.smtp_edge.node.worlds import NodeWithFakes, build_world

ROUTES = ("one", "two", "three")
SENDERS = ("ann@a.test", "joann@a.test", "ann@a.test.example")
"""Each of the senders, and of the domains, contains the first, which a sloppy comparison would confuse."""
DOMAINS = ("x.test", "sub.x.test", "xx.test")
HOLDERS = (*(f"stop {sender}" for sender in SENDERS[::2]), f"limit {SENDERS[0]}")
MINUTE = timedelta(minutes=1)
DELIVERIES_MAX = 14
Selected = dict[Key, tuple[str, ...]]
"""The selected recipients of each selected delivery."""


def build_hold(name: str) -> Hold:
    holder, _, sender = name.partition(" ")
    return Hold(Holder(holder), sender)


class Trial:
    """Takes each step in a real queue and in the model."""

    def __init__(self, backend: InSQLite, folder: Path) -> None:
        self.backend = backend
        self.model = QueueModel()
        self.claims: dict[Key, Claim] = {}
        self.stale: list[Claim] = []
        self.plans: list[tuple[OrderAction, Selection, set[tuple[str, str]]]] = []
        self.transfers: list[NewEntry] = []
        self.ids = (f"Q{number:011d}" for number in itertools.count())
        settings = Settings(
            node=NodeSettings(name="relay", hostname="relay.test", data_dir=folder),
            smart_host=(SmartHostSettings(name="h", host="h.test", tags=ROUTES),),
            route=tuple(RouteSettings(("h",), name, ("*",), require_tags=(name,)) for name in ROUTES),
        )
        self.node = NodeWithFakes(settings, build_world(clock=lambda: backend.at))
        self.node.hooks.hold.attach(lambda entry: self.find_stop(entry.envelope.sender))

    @property
    def store(self) -> DatabaseStore:
        return self.backend.store

    def find_stop(self, sender: str) -> Hold | None:
        return Hold(Holder.STOP, sender) if sender in self.model.stopped else None

    def describe(self, claim: Claim) -> Delivery:
        """Return a real delivery in the model's terms."""
        it = claim.delivery
        data = claim.entry.data
        assert (it.state is DeliveryState.HELD) == bool(it.wait.holds)
        envelope = claim.entry.envelope
        assert set(it.recipients) <= set(envelope.recipients)
        count = len(envelope.recipients) + claim.entry.other_recipients
        entry = replace(
            claim.entry, data=data.header, envelope=replace(envelope, recipients=()), other_recipients=count
        )
        return Delivery(
            sender=claim.entry.envelope.sender,
            content=data.path.read_bytes() if data.path else data.inline,
            constants=(entry, it.lane, it.priority),
            token=it.transfer_token,
            route=it.class_id,
            recipients=tuple(recipient.address for recipient in it.recipients),
            tags=it.policy.require_tags,
            holds=tuple(f"{hold.holder} {hold.name}".strip() for hold in it.wait.holds),
            is_claimed=it.state is DeliveryState.CLAIMED,
            wait=max(0, (it.next_attempt_at - self.backend.at) // MINUTE) if it.next_attempt_at else 0,
            attempts=it.attempts,
            doubt=it.in_doubt_hop,
            was_warned=it.delay_notified,
        )

    async def compare(self) -> None:
        self.found = {it.key: it for it in (await self.store.find(Selection(), 1000, with_data=True)).found}
        assert {key: self.describe(claim) for key, claim in self.found.items()} == self.model
        sizes = {queue_id: len(it.content) for (queue_id, _), it in self.model.items()}
        backlogs = Counter(it.route for it in self.model.values() if not it.holds)
        summary = await self.store.summary()
        assert (self.store.entries_count, summary.bytes_stored) == (len(sizes), sum(sizes.values()))
        assert (self.store.backlog_counts(), summary.held) == (backlogs, len(self.model) - backlogs.total())
        deferred = Counter(it.delivery.class_id for it in self.found.values() if it.delivery.state == "deferred")
        assert Counter(self.store.moving()) == backlogs - deferred

    def draw_message(self, dice: Dice) -> NewEntry:
        queue_id = next(self.ids)
        content = HEADER + queue_id.encode() + b"\xff" * dice.pick(1, SETTINGS.inline_bytes_max) + b"\r\n"
        routes = dice.sample(ROUTES, dice.randint(1, 3))
        new = build_new(
            *routes,
            data=MailData(len(content), content, header=HEADER),
            queue_id=queue_id,
            priority=dice.pick(*Priority),
        )
        deliveries = []
        for it in new.deliveries:
            to = tuple(Recipient(f"{it.class_id}@{domain}") for domain in dice.sample(DOMAINS, dice.randint(1, 3)))
            deliveries.append(it.but(recipients=to, policy=RoutePolicy((it.class_id,)), lane=dice.randrange(3)))
        everybody = tuple(recipient for it in deliveries for recipient in it.recipients)
        envelope = replace(new.entry.envelope, sender=dice.choice(SENDERS), recipients=everybody)
        return NewEntry(replace(new.entry, envelope=envelope), tuple(deliveries))

    def expect(self, new: NewEntry) -> None:
        for delivery in new.deliveries:
            self.model.add(new.entry.queue_id, self.describe(Claim(new.entry, delivery, 0)))

    def keep(self, claims: Sequence[Claim]) -> None:
        for claim in claims:
            assert claim.key in self.model.list_free()
            self.model.change(claim.key, is_claimed=True)
            assert self.describe(claim) == self.model[claim.key]
            self.claims[claim.key] = claim

    async def commit(self, dice: Dice, *writes: Awaitable) -> list:
        """Make writes at once, and sometimes beside one that fails after it has changed some rows."""
        failing = [self.fail_halfway(dice)] if dice.chance(0.25) else []
        return (await asyncio.gather(*failing, *writes))[len(failing) :]

    async def fail_halfway(self, dice: Dice) -> None:
        """Store a message or a bounce whose last row violates the primary key."""
        new = build_new(queue_id=next(self.ids))
        broken = replace(new, deliveries=new.deliveries * 2)
        ends = [Settlement(*it.key, it.token, DeliveryState.FAILED) for it in self.claims.values()]
        if ends and dice.chance():
            write = self.store.settle([*ends[1:], replace(ends[0], reports=(broken,))])
        else:
            write = self.store.put(broken)
        with pytest.raises(StoreError):
            await write

    # -- the steps -----------------------------------------------------------------------------------------------------

    async def put(self, dice: Dice) -> None:
        if len(self.model) >= DELIVERIES_MAX:
            return
        news = [self.draw_message(dice) for _ in range(dice.pick(1, 2, 4))]
        claim = dice.chance()
        puts = (self.store.put(new, accept_token=new.entry.global_id, claim=claim) for new in news)
        for new, stored in zip(news, await self.commit(dice, *puts), strict=True):
            assert len(stored.claims) == claim * len(new.deliveries)
            self.expect(new)
            self.keep(stored.claims)
        self.transfers += news

    async def repeat_transfer(self, dice: Dice) -> None:
        waiting = {queue_id for queue_id, _ in self.model}
        for first in dice.some(new for new in self.transfers if new.entry.queue_id in waiting)[:1]:
            entry = replace(first.entry, queue_id=next(self.ids))
            again = NewEntry(entry, tuple(it.but(queue_id=entry.queue_id) for it in first.deliveries))
            assert (await self.store.put(again, accept_token=entry.global_id)).duplicate_of == first.entry.queue_id

    async def claim(self, dice: Dice) -> None:
        free = self.model.list_free()
        limit = dice.pick(1, 3, 100)
        match dice.pick("due", "due", "early", "named"):
            case "due":
                fitting = {key for key in free if not self.model[key].wait}
                claims = await self.store.claim(limit, self.backend.at)
            case "early":
                route = dice.choice(ROUTES)
                fitting = {key for key in free if self.model[key].wait and self.model[key].route == route}
                claims = await self.store.claim_early(route, limit, self.backend.at)
            case _:
                named = dice.some(self.model)[:limit]
                fitting = set(free) & set(named)
                claims = await self.store.claim_these(named, self.backend.at)
        assert len(fitting & {claim.key for claim in claims}) == len(claims) == min(limit, len(fitting))
        self.keep(claims)

    async def settle(self, dice: Dice) -> None:
        late = [
            Settlement(*it.key, it.token, DeliveryState.FAILED, reports=(build_new(queue_id=next(self.ids)),))
            for it in dice.some(self.stale[-10:], dice.pick(0, 0.5))
        ]
        ends = late + [self.draw_outcome(dice, self.claims.pop(key)) for key in dice.some(self.claims, 0.8)]
        calls = [ends] if dice.chance() else [[end] for end in ends]
        await self.commit(dice, *map(self.store.settle, calls))

    def draw_outcome(self, dice: Dice, claim: Claim) -> Settlement:
        key = claim.key
        state = DeliveryState(dice.pick("relayed", "failed", "expired", "queued", "held", *["deferred"] * 5))
        end = Settlement(*key, claim.token, state, notes=(build_note("attempt"),))
        note(f"  {key} {state}")
        self.stale.append(claim)
        self.model.change(key, is_claimed=False)
        if state == "queued":
            return end
        if dice.chance(0.1):
            end = replace(end, reports=(self.draw_message(dice),))
            self.expect(*end.reports)
        if state in ("relayed", "failed", "expired"):
            del self.model[key]
            return end
        end = replace(end, attempted=dice.chance(), in_doubt_hop=dice.pick("", "host:h"), delay_notified=dice.chance())
        attempts = self.model[key].attempts + end.attempted
        self.model.change(key, attempts=attempts, doubt=end.in_doubt_hop, was_warned=end.delay_notified)
        if left := tuple(dice.some(self.model[key].recipients)):
            self.model.change(key, recipients=left)
            end = replace(end, recipients=tuple(map(Recipient, left)))
        if state == "held":
            self.model.change(key, holds=("sink",), wait=0)
            return replace(end, wait=claim.delivery.wait.hold([build_hold("sink")]))
        self.model.change(key, wait=dice.pick(10, 20, 30))
        return replace(end, next_attempt_at=self.backend.at + self.model[key].wait * MINUTE)

    async def split(self, dice: Dice) -> None:
        """Give deliveries new routes. A plan for another claim, or for other recipients, changes nothing."""
        plans = []
        for key in dice.some(self.model, 0.3):
            planned = self.model[key].recipients
            token = self.claims[key].token if key in self.claims else 0
            routes = dice.sample(ROUTES, dice.randint(1, len(planned)))
            parts = {route: planned[number :: len(routes)] for number, route in enumerate(routes)}
            if dice.chance(0.15):
                planned += ("gone@x.test",)
            elif dice.chance(0.25):
                token = dice.pick(0, token - 1) if token else self.found[key].token or 1
            else:
                note(f"  {key} {parts}")
                self.model.split(key, parts)
                if token:
                    self.stale.append(self.claims.pop(key))
            priority = self.found[key].delivery.priority
            groups = tuple(
                ClassGroup(route, tuple(map(Recipient, to)), f"{key} {route}", priority, RoutePolicy((route,)))
                for route, to in parts.items()
            )
            plans.append(Reclassification(*key, token, tuple(map(Recipient, planned)), groups))
        await self.commit(dice, self.store.regroup(plans))

    def draw_selection(self, dice: Dice) -> tuple[Selection, Selected]:
        """Return up to two conditions, and the recipients that meet them."""
        ids = tuple(queue_id for queue_id, _ in dice.some(self.model)) or ("unknown",)
        routes = tuple(dice.sample(ROUTES, 2))
        senders = tuple(dice.sample(SENDERS, dice.pick(1, 2)))
        domains = tuple(dice.sample(DOMAINS, dice.pick(1, 2)))
        addresses = tuple(f"{route}@{domains[0]}" for route in routes)
        holder = dice.choice(HOLDERS)
        conditions = {
            "queue_ids": (ids, lambda key, it: key[0] in ids),
            "class_ids": (routes, lambda key, it: it.route in routes),
            "senders": (senders, lambda key, it: it.sender in senders),
            "domains": (domains, lambda key, it: it.recipients[0].split("@")[1] in domains),
            "recipients": (addresses, lambda key, it: it.recipients[0] in addresses),
            "states": ((DeliveryState.HELD,), lambda key, it: it.holds),
            "hold": (build_hold(holder), lambda key, it: holder in it.holds),
        }
        chosen = dice.sample(list(conditions.items()), dice.pick(0, 1, 1, 2))
        selected = self.select(lambda key, it: all(meets(key, it) for _, (_, meets) in chosen))
        return Selection(**{name: value for name, (value, _) in chosen}), selected

    def select(self, meets: Callable[[Key, Delivery], object]) -> Selected:
        """Ask `meets` about each recipient, as if it had a delivery of its own."""
        found = {
            key: tuple(to for to in it.recipients if meets(key, replace(it, recipients=(to,))))
            for key, it in sorted(self.model.items())
        }
        return {key: recipients for key, recipients in found.items() if recipients}

    def build_commands(self) -> QueueCommands:
        return QueueCommands(replace(self.node.context, store=self.store), self.node.dispatcher)

    async def plan(self, dice: Dice) -> None:
        """Make a plan, which a later step applies after mail has arrived, left and been divided."""
        action = dice.pick(OrderAction.REMOVE, OrderAction.BOUNCE, OrderAction.HOLD, OrderAction.MOVE)
        selection, selected = self.draw_selection(dice)
        done = await self.build_commands().carry_out(QueueOrder(action, selection, "sue", all=True, dry_run=True))
        shown = {(queue_id, to) for (queue_id, _), addresses in done.planned for to in addresses}
        fitting = [key for key in selected if self.model.fits(key, action, "operator", "")]
        assert shown == {(key[0], to) for key in fitting for to in selected[key]}
        last_copies = await self.store.find_last_copies([queue_id for queue_id, _ in shown])
        digests = {queue_id: PlannedMessage(last_copies.get(queue_id, 0)) for queue_id, _ in sorted(shown)}
        for (queue_id, copy), addresses in done.planned:
            digests[queue_id].add(copy, [digest_address(to) for to in addresses])
        if shown:
            self.plans.append((action, Selection(tuple(digests), planned=digests), shown))

    async def apply_plan(self, dice: Dice) -> None:
        if self.plans:
            action, selection, shown = self.plans.pop(0)
            selected = self.select(lambda key, it: (key[0], it.recipients[0]) in shown)
            await self.give_order(dice, action, "operator", selection, selected)

    async def order(self, dice: Dice) -> None:
        action = dice.pick(*TRANSITIONS, *[OrderAction.HOLD] * 2, *[OrderAction.RELEASE] * 4)
        holder = dice.choice(HOLDERS) if action in ("hold", "release") and dice.chance() else "operator"
        await self.give_order(dice, action, holder, *self.draw_selection(dice))

    async def hold_by_several(self, dice: Dice) -> None:
        """Let all holders hold one message, and most of them release it in another order."""
        for queue_id, _ in dice.some(self.model.list_free())[:1]:
            keys = {key: it.recipients for key, it in self.model.items() if key[0] == queue_id}
            for action, share in ((OrderAction.HOLD, 1), (OrderAction.RELEASE, 0.8)):
                for holder in dice.some((*HOLDERS, "operator"), share):
                    await self.give_order(dice, action, holder, Selection((queue_id,)), keys)
                    await self.compare()

    async def give_order(
        self, dice: Dice, action: OrderAction, holder: str, selection: Selection, keys: Selected
    ) -> None:
        route = dice.choice(ROUTES) if action == "move" else ""
        self.model.stopped = dice.some(SENDERS, 0.25)
        hold = None if holder == "operator" else build_hold(holder)
        order = QueueOrder(action, selection, "sue", class_id=route, all=True, hold=hold, dry_run=dice.chance(0.1))
        note(f"  {action} {route} by {holder} of {keys}; dry run: {order.dry_run}; stopped: {self.model.stopped}")
        await self.commit(dice, self.build_commands().carry_out_fully(order))
        if order.dry_run:
            return
        if action == "bounce":
            await self.deliver_bounces([self.model[key].sender for key in keys if key not in self.claims])
        named = f"{selection.hold.holder} {selection.hold.name}" if selection.hold else ""
        tokens = {it.key: it.delivery.transfer_token for it in (await self.store.find(Selection(), 1000)).found}
        for key, selected in keys.items():
            it = self.model[key]
            is_deferred = self.found[key].delivery.state == "deferred"
            fits = is_deferred if action == "retry" else self.model.fits(key, action, holder, named)
            if fits and not it.is_claimed and selected != it.recipients:
                assert tokens.get(key) != it.token
                self.model.split_off(key, selected, tokens.get)
            self.model.order(key, action, holder, route, named)

    async def deliver_bounces(self, senders: list[str]) -> None:
        bounces = (await self.store.find(Selection(senders=("<>",)), 1000)).found
        assert sorted(to.address for it in bounces for to in it.delivery.recipients) == sorted(senders)
        claims = await self.store.claim_these([it.key for it in bounces], self.backend.at)
        await self.store.settle([Settlement(*it.key, it.token, DeliveryState.RELAYED) for it in claims])

    async def wake(self, dice: Dice) -> None:
        routes = dice.some(ROUTES)
        await self.store.wake(routes, self.backend.at)
        for key in self.model.list_free():
            if self.model[key].route in routes:
                self.model.change(key, wait=0)

    async def wait_and_prune(self, dice: Dice) -> None:
        self.backend.at += 10 * MINUTE
        self.model.pass_time(10)
        await self.store.prune(self.backend.at)

    async def restart(self, dice: Dice) -> None:
        await self.backend.restart()
        self.model.restart()
        self.stale += self.claims.values()
        self.claims.clear()

    async def export(self, dice: Dice) -> None:
        await self.restart(dice)
        await self.backend.export(elsewhere=False)

    async def take_over(self, dice: Dice) -> None:
        while any(self.model[key].wait for key in self.claims):  # the heir is free to send these early
            await self.wait_and_prune(dice)
        await self.backend.take_over()
        self.model.restart()
        self.claims.clear()
        self.stale.clear()


WEIGHTS = {
    Trial.put: 8,
    Trial.repeat_transfer: 2,
    Trial.claim: 10,
    Trial.settle: 12,
    Trial.split: 5,
    Trial.order: 16,
    Trial.plan: 4,
    Trial.apply_plan: 3,
    Trial.hold_by_several: 0.7,
    Trial.wake: 2,
    Trial.wait_and_prune: 2,
    Trial.restart: 1,
    Trial.export: 0.7,
    Trial.take_over: 1.3,
}


async def play(create: Callable[[Path], InSQLite], history: list[Dice]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        backend = create(Path(folder))
        trial = Trial(backend, Path(folder))
        await backend.open()
        try:
            for dice in history:
                (step,) = dice.choices(list(WEIGHTS), list(WEIGHTS.values()))
                note(step.__name__)
                await step(trial, dice)
                await trial.compare()
        finally:
            await backend.close()


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few messages fill several pages. An order need not wait for attempts, because none ends meanwhile."""
    monkeypatch.setattr("smtp_edge.control.queue_commands.ROUND_PAUSE_S", 0)
    monkeypatch.setattr("smtp_edge.core.queue.sql.export.PAGE_COUNT", 3)
    monkeypatch.setattr("smtp_edge.core.queue.sql.export.STEP_COUNT_MAX", 2)
    monkeypatch.setattr("smtp_edge.core.queue.sql.store.STEP_COUNT_MAX", 2)


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    with postgresql() as running:
        yield running


@pytest.mark.quick
@histories(2, steps=200)
async def test_a_queue_in_sqlite_equals_the_model(history: list[Dice]) -> None:
    await play(InSQLite, history)


@pytest.mark.slow
@histories(2, steps=200)
async def test_a_queue_with_second_copies_equals_the_model(history: list[Dice]) -> None:
    await play(WithCopies, history)


@pytest.mark.peer("initdb")
@histories(2, steps=200)
async def test_a_queue_in_postgresql_equals_the_model(server: PostgreSQL, history: list[Dice]) -> None:
    await play(partial(InPostgreSQL, server), history)
