"""Every reader says of each recipient what the provider has seen, and an order for one changes no other.

A seed draws a message to mailboxes, aliases and a list, and then orders and a takeover. Two real nodes carry it, on
SQLite or PostgreSQL. After each step the readers are compared with a model, which knows nothing of deliveries.
"""

import asyncio
import json
import random
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from router.decision import Hop, OutcomeKind
from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import CallError, NodeAnswer
from smtp_edge.admin.client.fates import list_fates
from smtp_edge.admin.client.queue_changes import apply_plan, judge_change, plan_change
from smtp_edge.admin.client.search import find_mail
from smtp_edge.core.dispatch.settle import commit
from smtp_edge.core.queue.entry import DeliveryState, HistoryNote
from smtp_edge.core.queue.history_events import AdoptionDetail
from smtp_edge.core.queue.notes import note_adoption
from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions, decode_data
from smtp_edge.core.queue.sql.writing.changes import Call
from smtp_edge.core.send.attempt import AttemptResult, DeliveryTarget
from smtp_edge.envelope import Notify, Recipient
from smtp_edge.features.events.writer import encode_events, list_events
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Expansion, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.tools.web.queries import read_message
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import FULL
from tests.support.servers.postgresql import PostgreSQL, postgresql
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import LIMIT_S, POLL_S

pytestmark = pytest.mark.slow

SENDER = "sue@example.net"
LIST_SENDER = "bounces@example.net"
SALES, SUPPORT, LIST = ALIASES = "sales@example.org", "support@example.org", "list@example.org"
REPLIES = {
    "ok": Reply(250, "ok", "2.0.0"),
    "gone": Reply(550, "no such user", "5.1.1"),
    "full": Reply(450, "mailbox is over quota", "4.2.2"),
    "grey": Reply(450, "mailbox is disabled for now", "4.2.1"),
}
"""The provider answers by the first word of an address, so that many recipients get equal replies."""
FIRST_STATUS = {"ok": "delivered", "gone": "bounced", "full": "waiting", "grey": "waiting"}
ORDERS = {
    "hold": (("waiting",), "held"),
    "release": (("held",), "delivered"),
    "retry": (("waiting",), "delivered"),
    "bounce": (("waiting", "held"), "bounced"),
    "remove": (("waiting", "held"), "removed"),
}
"""The statuses that each order changes, and the new one. The provider accepts what is released or retried."""
EVENTS = {"relayed": {"delivered"}, "failed": {"bounced", "removed"}}
OPEN = ("waiting", "held")


@dataclass
class Copy:
    """One mailbox's copy of the message."""

    address: str
    is_of_list: bool
    sources: list[str]
    status: str
    delay_s: float | None = None
    """The delay that was first shown for it."""

    @property
    def first_reply(self) -> Reply:
        return REPLIES[self.address.partition("-")[0]]


class Table(Sink):
    def __init__(self, table: dict[str, Expansion]) -> None:
        self.table = table

    async def expand(self, message):
        return self.table.get(message.envelope.recipients[0].address)


class Scene:
    """Two nodes before one provider, and the model of a message. Commands and console can ask it as a cluster."""

    def __init__(self, folder: Path, name: str, **queue: object) -> None:
        self.loop = asyncio.get_running_loop()
        self.copies: list[Copy] = []
        self.given: list[str] = []
        self.accepted: list[tuple[str, bool]] = []
        self.events: list[dict] = []
        self.table = Table({})
        self.benches = {it: self._build(folder / it, it, queue) for it in (f"{name}-a", f"{name}-b")}
        self.owner, self.other = self.benches.values()

    def _build(self, folder: Path, name: str, queue: dict) -> Bench:
        route = Ordered("host:a")
        bench = Bench(folder, route, retry_first_s=600, name=name, **queue)
        bench.new_queue_id = QueueIds(name).new
        bench.client.answer = self._answer
        rule = parse_rule("rcpt to=*@example.org", events=["expand"])
        bench.configuration.sinks = SinkChain(
            [ConfiguredSink("table", self.table, rule), ConfiguredSink("route", route)]
        )
        bench.node.hooks.settling.attach(self._record_events)
        return bench

    def _answer(self, _hop, job) -> AttemptResult:
        if not job.envelope.sender:
            return AttemptResult(OutcomeKind.ACCEPTED, (REPLIES["ok"],), REPLIES["ok"])
        is_of_list = job.envelope.sender != SENDER
        copies = [self._find(item.address, is_of_list) for item in job.envelope.recipients]
        replies = tuple(REPLIES["ok"] if it.status == "delivered" else it.first_reply for it in copies)
        self.accepted += [(it.address, is_of_list) for it in copies if it.status == "delivered"]
        if REPLIES["ok"] in replies:
            return AttemptResult(OutcomeKind.ACCEPTED, replies, REPLIES["ok"])
        return AttemptResult(OutcomeKind.MESSAGE_REFUSED, replies, replies[-1])

    def _record_events(self, claim, settlement, at):
        if claim.entry.envelope.sender:
            self.events += map(json.loads, encode_events(list_events(claim, settlement), claim.entry, at))
        return settlement

    def _find(self, address: str, is_of_list: bool) -> Copy:
        return next(it for it in self.copies if (it.address, it.is_of_list) == (address, is_of_list))

    def list_own(self, given: str, statuses: tuple[str, ...] = ()) -> list[Copy]:
        return [it for it in self.copies if given in it.sources and it.status in (statuses or (it.status,))]

    def ask(self, ask, *, nodes=()) -> list[NodeAnswer]:
        answers = []
        for name in nodes or self.benches:
            try:
                answers.append(NodeAnswer(name, ask(Client(self, name))))
            except CallError as error:
                pytest.fail(f"{name}: {error}")
        return answers

    async def send(self, recipients: list[Recipient], table: dict[str, list[str]], *, verp: bool = False) -> None:
        for alias, targets in table.items():
            sender = LIST_SENDER if alias == LIST else None
            self.table.table[alias] = Expansion(tuple(map(Recipient, targets)), sender, verp=verp and alias == LIST)
        self.given = [recipient.address for recipient in recipients]
        sources: dict[tuple[str, bool], list[str]] = {}
        for given in self.given:
            for address in table.get(given, [given]):
                sources.setdefault((address, given == LIST), []).append(given)
        self.copies = [Copy(*key, some, FIRST_STATUS[key[0].partition("-")[0]]) for key, some in sources.items()]
        mail = message()
        await self.owner.acceptor.accept(replace(mail, envelope=replace(mail.envelope, recipients=tuple(recipients))))
        await self.settle()

    async def settle(self) -> None:
        """Wait until all that is left of the message is held, or deferred for long."""
        async with asyncio.timeout(LIMIT_S):
            while await self._is_busy():  # noqa: ASYNC110  (nothing announces this)
                await asyncio.sleep(POLL_S)

    async def _is_busy(self) -> bool:
        at = datetime.now(UTC)
        for claim in (await self.owner.store.find(Selection(), 100)).found:
            delivery = claim.delivery
            is_deferred = delivery.state is DeliveryState.DEFERRED and delivery.next_attempt_at > at
            if not is_deferred and delivery.state is not DeliveryState.HELD:
                return True
        return False

    async def order(self, action: str, given: str) -> None:
        before, after = ORDERS[action]
        meant = self.list_own(given, before)
        request = pb.ChangeQueueRequest(action=action, selection=pb.Selection(recipients=[given]))
        plan = await asyncio.to_thread(plan_change, self.ask, request)
        assert plan.recipients_count == len(meant)
        notes = " ".join(judge_change(plan).notes)
        for copy in meant:
            assert (copy.address in notes) == (given in ALIASES)
            assert (f"{copy.address} gets one copy" in notes) == (len(copy.sources) > 1)
            copy.status = after
        await asyncio.to_thread(apply_plan, self.ask, plan, "")
        await self.settle()

    async def take_over(self) -> None:
        """Move what waits to the other node, as from a second copy."""
        messages = await self.owner.store.read_messages("", 100)
        messages = [it for it in messages if json.loads(it["entry"]["document"])["sender"]]
        adoption = note_adoption(datetime.now(UTC), AdoptionDetail(self.owner.node.settings.node.name))
        gone = HistoryNote(datetime.now(UTC), "moved", detail="taken over by the other")
        await self.owner.store.give_up({it["entry"]["queue_id"]: count_adoptions(it) + 1 for it in messages}, gone)
        await self.other.store.adopt([(it, decode_data(it)) for it in messages], adoption)
        self.owner, self.other = self.other, self.owner


class Client:
    """Makes the admin calls of one node from another thread."""

    local = False

    def __init__(self, scene: Scene, node: str) -> None:
        self.node = node
        self._scene = scene

    def __getattr__(self, method: str):
        calls = Calls(self._scene.benches[self.node].node)
        loop = self._scene.loop
        return lambda request: asyncio.run_coroutine_threadsafe(
            calls.answer(method, request, lambda: "ann"), loop
        ).result()


def check_find(scene: Scene, given: str) -> None:
    for wanted in (pb.MailFilter(recipients=[given]), pb.MailFilter(words=[given])):
        (found,) = find_mail(scene, wanted, with_events=True).messages
        outcomes = [outcome for outcome in list_fates(found, wanted).named if outcome.status != "expanded"]
        shown = {address: outcome for outcome in outcomes for address in outcome.recipients[: outcome.named_count]}
        own = scene.list_own(given)
        assert {address: outcome.status for address, outcome in shown.items()} == {it.address: it.status for it in own}
        for copy in own:
            check_outcome(copy, shown[copy.address])
        assert {address for event in found.timeline for address in event.recipients} <= {given, *shown}
        said = " ".join(f"{event.reply} {event.detail}" for event in found.timeline)
        got = {it.first_reply for it in own} | {REPLIES["ok"] for it in own if it.status == "delivered"}
        assert {reply for reply in REPLIES.values() if str(reply) in said} == got


def check_outcome(copy: Copy, outcome: pb.MailOutcome) -> None:
    was_deferred = copy.first_reply.transient
    if copy.status == "delivered":
        copy.delay_s = copy.delay_s or outcome.delay_s
        assert (outcome.reply, outcome.delay_s) == (str(REPLIES["ok"]), copy.delay_s)
        assert copy.delay_s > 0
    elif copy.status == "waiting" or not was_deferred:
        assert outcome.reply == str(copy.first_reply)
    if not was_deferred:
        assert not any(str(reply) in outcome.cause for reply in REPLIES.values())


def check_search_by_reply(scene: Scene, given: str) -> None:
    for copy in scene.list_own(given) if given not in ALIASES else ():
        for reply in REPLIES["ok"], REPLIES["gone"]:
            is_own = copy.status == "delivered" if reply.positive else copy.first_reply == reply
            assert bool(find_mail(scene, pb.MailFilter(recipients=[given], replies=[reply.status])).messages) == is_own


def check_queue_and_why(scene: Scene, given: str) -> None:
    client = Client(scene, scene.owner.node.settings.node.name)
    listed = client.GetQueue(pb.GetQueueRequest(selection=pb.Selection(recipients=[given]))).deliveries
    selected = [it for row in listed for it in row.recipients[: row.recipient_count - row.unselected_count]]
    assert sorted(selected) == sorted(it.address for it in scene.list_own(given, OPEN))
    for queue_id in {row.queue_id for row in listed}:
        reasons = client.Why(pb.WhyRequest(queue_id=queue_id, recipient=given)).deliveries
        states = {"deferred": "waiting", "held": "held"}
        shown = [
            (it, row.delivery.ending or states[row.delivery.state]) for row in reasons for it in row.delivery.recipients
        ]
        assert sorted(shown) == sorted((it.address, it.status) for it in scene.list_own(given))


async def check_console(scene: Scene, given: str) -> None:
    """The buttons of a message's page change the recipients of its `waits`."""
    nodes = SimpleNamespace(cluster=scene, ask=lambda ask, names: asyncio.to_thread(scene.ask, ask, nodes=names))
    (found,) = (await asyncio.to_thread(find_mail, scene, pb.MailFilter(recipients=[given]))).messages
    page = await read_message(SimpleNamespace(nodes=nodes, page={}), {"id": found.id, "q": given})
    waiting = [it for why in page["waits"] for row in why["deliveries"] for it in row["delivery"]["recipients"]]
    assert sorted(waiting) == sorted(it.address for it in scene.list_own(given, OPEN))
    assert page["messages"][0]["lead"]["status"] in {it.status for it in scene.list_own(given)}


def check_provider_and_events(scene: Scene) -> None:
    delivered = [(it.address, it.is_of_list) for it in scene.copies if it.status == "delivered"]
    assert sorted(scene.accepted) == sorted(delivered)
    for kind, statuses in EVENTS.items():
        told = [
            (it["data"]["original_recipient"], it["data"]["recipient"]) for it in scene.events if it["type"] == kind
        ]
        ended = [(given, it.address) for it in scene.copies if it.status in statuses for given in it.sources]
        assert sorted(told) == sorted(ended)


async def check_all(scene: Scene) -> None:
    check_provider_and_events(scene)
    for given in scene.given:
        for check in (check_find, check_search_by_reply, check_queue_and_why):
            await asyncio.to_thread(check, scene, given)
        await check_console(scene, given)


async def play(scene: Scene, rng: random.Random) -> None:
    mailboxes = [f"{rng.choice(list(REPLIES))}-{number}@o.test" for number in range(9)]
    table = {alias: rng.sample(mailboxes[:5], rng.randint(1, 4)) for alias in ALIASES}
    addresses = [*rng.sample(ALIASES, rng.randint(2, 3)), *mailboxes[5 : rng.randint(7, 9)]]
    target = DeliveryTarget(Hop.parse("host:a"), "127.0.0.1", 1, recipients_max=rng.choice([0, 1, 2]))
    for bench in scene.benches.values():
        bench.targets["host:a"] = target
    recipients = [Recipient(address, notify=rng.choice([Notify.NEVER, Notify.FAILURE])) for address in addresses]
    await scene.send(recipients, table, verp=rng.random() < 0.5)
    await check_all(scene)
    for step in range(4):
        if step == 2:
            await scene.take_over()
        orders = [
            (action, it) for action, (before, _) in ORDERS.items() for it in addresses if scene.list_own(it, before)
        ]
        if orders:
            await scene.order(*rng.choice(orders))
            await check_all(scene)


@pytest.fixture
async def open_scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(commit, "GATHER_S", 0)
    async with AsyncExitStack() as stack:

        async def start(name: str = "relay", **queue: object) -> Scene:
            scene = Scene(tmp_path, name, **queue)
            for bench in scene.benches.values():
                await stack.enter_async_context(bench)
            return scene

        yield start


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    pytest.importorskip("psycopg")
    with postgresql() as running:
        yield running


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60 if FULL else 3))
async def test_every_reader_agrees_with_the_provider(open_scene, seed: int) -> None:
    await play(await open_scene(), random.Random(seed))


@pytest.mark.peer("initdb")
@pytest.mark.parametrize("seed", range(100, 110 if FULL else 101))
async def test_every_reader_agrees_with_the_provider_on_postgresql(open_scene, server: PostgreSQL, seed: int) -> None:
    scene = await open_scene(f"seed{seed}", store=server.url(), store_password_file=server.password_file)
    scene.take_over = scene.settle  # the database has one copy of the mail data, and `test_takeover` moves that
    await play(scene, random.Random(seed))


async def test_an_alias_changes_nothing_if_an_earlier_release_has_not_recorded_its_targets(open_scene) -> None:
    scene = await open_scene()
    plain = "full-3@example.org"  # the sink is asked about it, so that it is in both messages
    table = {SALES: ["full-1@o.test"], SUPPORT: ["grey-2@o.test"]}
    await scene.send(list(map(Recipient, (SALES, SUPPORT, plain))), table)
    statement = "UPDATE entry SET document = json_remove(document, '$.original', '$.parent_id', '$.client_address')"
    await scene.owner.store._commit(Call(lambda connection, _totals: connection.execute(statement).close()))
    request = pb.ChangeQueueRequest(action="remove", selection=pb.Selection(recipients=[SUPPORT]))
    with pytest.raises(CallError, match=r"name those that you mean: full-1@o\.test, grey-2@o\.test"):
        await Calls(scene.owner.node).answer("ChangeQueue", request, lambda: "ann")
    request.selection.recipients[:] = [plain]
    assert (await Calls(scene.owner.node).answer("ChangeQueue", request, lambda: "ann")).changed == 1
    wanted = pb.MailFilter(recipients=[SUPPORT])
    (found,) = (await asyncio.to_thread(find_mail, scene, wanted)).messages
    assert [outcome.status for outcome in list_fates(found, wanted).named] == ["expanded"]


async def test_a_plan_names_the_target_of_several_messages_once(open_scene) -> None:
    scene = await open_scene()
    table = {SALES: ["grey-1@o.test"], SUPPORT: ["grey-1@o.test"]}
    for _ in range(2):
        await scene.send([Recipient(SALES), Recipient(SUPPORT)], table)
    request = pb.ChangeQueueRequest(action="remove", selection=pb.Selection(recipients=[SUPPORT]), dry_run=True)
    plan = await Calls(scene.owner.node).answer("ChangeQueue", request, lambda: "ann")
    assert (plan.changed, plan.targets, plan.shared_count) == (2, ["grey-1@o.test"], 1)
