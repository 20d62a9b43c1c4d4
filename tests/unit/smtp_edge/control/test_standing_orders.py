"""Every kind of order against every way in which a node can miss it, with real nodes in virtual time."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from router.decision import Hop
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.control.orders.book import FILE
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.machine.disk import DiskFault
from smtp_edge.simulation.machine.store import SimulatedStore
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.admin_calls import call

pytestmark = pytest.mark.slow
SENDER = "ann@example.org"
SPARE = Hop.parse("host:spare")
AGREE_S = 5


@dataclass(frozen=True)
class Kind:
    """How an order is given to one node and undone there, and how a node shows that it is in force."""

    give: Callable
    undo: Callable
    is_in_force: Callable


KINDS = {
    "drain": Kind(
        lambda node: node.overrides.drain_host("main", "sue", cluster=True),
        lambda node: node.overrides.undrain_host("main", "sue", cluster=True),
        lambda node: "main" in node.overrides.orders.hosts,
    ),
    "pin": Kind(
        lambda node: node.overrides.pin("default", SPARE, 600, "sue", cluster=True),
        lambda node: node.overrides.unpin("default", "sue", cluster=True),
        lambda node: "default" in node.overrides.orders.pins,
    ),
    "stop": Kind(
        lambda node: node.senders.stop_sender(SENDER, "sue", ""),
        lambda node: node.senders.resume_sender(SENDER, "sue", ""),
        lambda node: bool(node.senders.stops.active),
    ),
}


class Table:
    """Keeps facts as the table in PostgreSQL does, which the end-to-end tests use. It records no progress."""

    def __init__(self):
        self.rows = {}
        self.position = 0

    async def prepare(self, now_s):
        await asyncio.sleep(0.001)

    async def read(self, after, count_max):
        later = sorted(item for item in self.rows.values() if item[0] > after)[:count_max]
        return [row for _, row in later], later[-1][0] if later else after

    async def read_progress(self):
        return 0

    async def write(self, rows, before, progress, now_s):
        for row in rows:
            _, known = self.rows.get(row[:2], (0, None))
            if known is None or (row.version, row.body) > (known.version, known.body):
                self.position += 1
                self.rows[row[:2]] = self.position, row


class Scene:
    """The nodes a, b and c, each with the hosts `main` and `spare`. Only the node that gets an order is told of it."""

    def __init__(self, mesh, monkeypatch, kind):
        self.mesh = mesh
        self.monkeypatch = monkeypatch
        self.kind = KINDS[kind]

    def start(self, *, workers=1, peers="change", database=False, without=()):
        if database:
            table = Table()
            build = SimulatedStore.__init__

            def build_with_table(store, *arguments, **keywords):
                build(store, *arguments, **keywords)
                store.order_table = table

            self.monkeypatch.setattr(SimulatedStore, "__init__", build_with_table)
        self.mesh.host("main")
        self.mesh.host("spare", cost=10)
        for name in "abc":
            self.mesh.relay(name, ["main", "spare"], workers=workers if name == "c" else 1)
        for name in without:
            self.mesh.destroy(name, at=0)
        self.mesh.run(0)
        for name, relay in self.mesh.relays.items():
            if name.startswith("c") and peers != "change":
                relay.reload(replace(relay.settings, admin=replace(relay.settings.admin, peers=peers)))
        self.mesh.run(1)

    def order(self, name, work):
        done = []

        async def run(node):
            done.append(await work(node))

        self.mesh.relays[name].order(run)
        assert self.mesh.run_until(lambda: bool(done), 30)
        self.mesh.run(1)
        return done[0]

    def give(self, name="a"):
        self.order(name, self.kind.give)

    def undo(self, name="a"):
        self.order(name, self.kind.undo)

    def stop(self, name="c"):
        self.mesh.stop(name)
        self.mesh.run(2)

    def restart(self, *names):
        """Start nodes, and return whether each had the order as soon as it could send mail."""
        for name in names:
            self.mesh.restart(name)
        first = {}

        def have_started():
            for name in names:
                if self.mesh.relays[name].alive:
                    first.setdefault(name, self.kind.is_in_force(self.mesh.relays[name].node))
            return len(first) == len(names)

        assert self.mesh.run_until(have_started, 30)
        return set(first.values())

    def cut(self):
        self.mesh.partition(["a", "b"], ["c"])
        self.mesh.run(8)

    def heal(self):
        self.mesh.heal()
        assert self.mesh.run_until(lambda: len(self.mesh.relays["c"].node.gossip.peers()) > 0, 60)

    def list_obeying(self):
        return [name for name, relay in self.mesh.relays.items() if self.kind.is_in_force(relay.node)]

    def count_mail(self, host):
        return sum(self.mesh.taken(name, host) for name in self.mesh.relays if name != "c-2")  # it shares links

    def check(self, *, is_in_force):
        """Assert that all nodes agree in time, and that the mail of each obeys."""
        names = list(self.mesh.relays)
        assert self.mesh.run_until(lambda: self.list_obeying() == (names if is_in_force else []), AGREE_S)
        self.mesh.run(1)  # a host that is used again is probed first
        for name in names:
            self.mesh.send(name, [f"{name}@example.net"], sender=SENDER)
        self.mesh.run(2)
        is_held = is_in_force and self.kind is KINDS["stop"]
        expected = (0, 0) if is_held else (0, len(names)) if is_in_force else (len(names), 0)
        assert (self.count_mail("main"), self.count_mail("spare")) == expected


def stopped(scene):
    scene.start()
    scene.stop()
    scene.give()
    assert scene.restart("c") == {True}
    return True


def cut_off(scene):
    scene.start()
    scene.cut()
    scene.give()
    scene.heal()
    return True


def new(scene):
    scene.start(without=["c"])
    scene.give()
    assert scene.restart("c") == {True}
    return True


def empty_disk(scene):
    scene.start()
    scene.give("c")
    scene.mesh.destroy("c")
    assert scene.restart("c") == {True}
    return True


def all_disks_empty(scene):
    scene.start(database=True)
    scene.give()
    for name in "abc":
        scene.mesh.destroy(name)
    assert scene.restart("c") == {True}
    scene.restart("a", "b")
    return True


def undone_while_away(scene):
    scene.start()
    scene.give()
    scene.stop()
    scene.undo()
    assert scene.restart("c") == {False}
    return False


def undone_by_a_node_that_has_missed_it(scene):
    scene.start()
    scene.cut()
    scene.give("a")
    scene.undo("c")
    scene.heal()
    return False


def repeated_after_an_undo_elsewhere(scene):
    scene.start()
    scene.give()
    scene.cut()
    scene.undo("c")
    scene.give("a")
    scene.heal()
    return True


def added_worker(scene):
    scene.start(workers=2, peers="none", without=["c-2"])
    scene.give("c-1")
    assert scene.restart("c-2") == {True}
    return True


def given_with_a_slow_clock(scene):
    scene.start()
    scene.mesh.relays["c"].wall_offset_s = -7200
    scene.undo("a")
    scene.give("c")
    return True


def learned_with_a_fast_clock(scene):
    scene.start()
    scene.mesh.relays["c"].wall_offset_s = 7200
    scene.give("a")
    return True


def undone_after_a_fast_clock(scene):
    scene.start()
    scene.mesh.relays["c"].wall_offset_s = 7200
    scene.give("c")
    scene.undo("a")
    return False


def damaged_journal(scene):
    scene.start()
    scene.give()
    for name in "abc":
        scene.stop(name)
        (scene.mesh.relays[name].disk.folder / FILE).write_bytes(b"no database" * 100)
    assert scene.restart("a") == {True}
    scene.mesh.destroy("c")
    scene.restart("b", "c")
    return True


SITUATIONS = (
    stopped,
    cut_off,
    new,
    empty_disk,
    all_disks_empty,
    undone_while_away,
    undone_by_a_node_that_has_missed_it,
    repeated_after_an_undo_elsewhere,
    added_worker,
    given_with_a_slow_clock,
    learned_with_a_fast_clock,
    undone_after_a_fast_clock,
    damaged_journal,
)


@pytest.fixture(params=KINDS)
def scene(request, monkeypatch):
    with Mesh(seed=1) as mesh:
        yield Scene(mesh, monkeypatch, request.param)


def only(kind):
    return pytest.mark.parametrize("scene", [kind], indirect=True)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_an_order_holds_at_every_node(scene, situation):
    scene.check(is_in_force=situation(scene))


@pytest.mark.parametrize("peers", ["none", *for_release("read")])
def test_a_node_that_allows_no_changes_takes_no_order_of_others_but_keeps_its_own(scene, peers):
    scene.start(peers=peers, database=True)
    scene.give()
    scene.stop()
    assert scene.restart("c") == {False}
    scene.mesh.run(12)
    assert scene.list_obeying() == ["a", "b"]
    scene.give("c")
    scene.undo("a")
    scene.mesh.destroy("c")
    assert scene.restart("c") == {True}


def test_a_revoked_node_gives_no_order_by_any_way(scene):
    scene.start(database=True)
    revoked = scene.mesh.relays["c"].node_id
    scene.monkeypatch.setattr(type(scene.mesh.relays["a"].gossip), "is_revoked", lambda _, node: node == revoked)
    scene.give("c")
    scene.stop("a")
    scene.restart("a")
    scene.mesh.run(12)
    assert scene.list_obeying() == ["c"]


@only("stop")
def test_a_stop_reaches_a_node_that_was_cut_off_although_no_journal_can_be_written(scene):
    scene.start()
    for relay in scene.mesh.relays.values():
        relay.disk.fault = DiskFault.FULL
    scene.cut()
    assert scene.order("a", scene.kind.give).missing == ["c: does not answer"]
    assert scene.list_obeying() == ["a", "b"]
    scene.heal()
    assert scene.mesh.run_until(lambda: scene.list_obeying() == ["a", "b", "c"], AGREE_S)

    for relay in scene.mesh.relays.values():
        relay.disk.fault = None
    scene.mesh.run(AGREE_S)
    for name in "abc":
        scene.mesh.kill(name)
    assert scene.restart("c") == {True}


@only("stop")
@pytest.mark.parametrize(
    ("content", "is_stopped"),
    [(f'[{{"name": "{SENDER}", "at_unix_s": 1.5, "stopped": true, "by": "sue", "reason": ""}}]', True), ("[{", False)],
)
def test_the_former_file_of_stops_moves_into_the_book_or_shows_in_health(scene, content, is_stopped):
    scene.start()
    scene.stop("c")
    relay = scene.mesh.relays["c"]
    (relay.disk.folder / "stopped-senders.json").write_text(content)
    assert scene.restart("c") == {is_stopped}
    assert (relay.disk.folder / "stopped-senders.json").exists() is not is_stopped
    assert (
        any("stopped-senders.json cannot be read" in item.text for item in relay.node.problems.current())
        is not is_stopped
    )
    scene.stop("c")
    assert scene.restart("c") == {is_stopped}


@only("drain")
def test_a_node_that_takes_no_orders_draws_no_mail_to_the_drained_host(scene):
    scene.start(peers="read")
    scene.give()
    scene.mesh.load("a", rate_mps=5, until=scene.mesh.now + 4)
    scene.mesh.run(8)
    assert scene.count_mail("main") == 0
    assert scene.mesh.delivered == scene.mesh.accepted > 0


@only("drain")
def test_the_later_of_the_clusters_order_and_a_nodes_own_applies(scene):
    scene.start(database=True)
    scene.order("c", lambda node: node.overrides.drain_host("main", "sue"))
    scene.mesh.destroy("c")
    scene.restart("c")
    assert scene.list_obeying() == ["c"]
    scene.undo()
    assert scene.list_obeying() == []
    scene.give()
    scene.order("b", lambda node: node.overrides.undrain_host("main", "sue"))
    assert scene.list_obeying() == ["a", "c"]
    scene.give()
    assert scene.list_obeying() == ["a", "b", "c"]


@only("drain")
def test_an_order_that_every_member_has_undone_for_itself_does_not_reach_a_new_one(scene):
    scene.start(without=["c"])
    scene.mesh.run(8)
    scene.order("a", lambda node: asyncio.sleep(0, node.gossip.forget("c")))
    scene.give()
    for name in "ab":
        scene.order(name, lambda node: node.overrides.undrain_host("main", "sue"))
    assert scene.restart("c") == {False}
    scene.check(is_in_force=False)


@only("pin")
def test_a_pin_ends_at_the_same_moment_whatever_the_clocks_say(scene):
    scene.start()
    scene.mesh.relays["b"].wall_offset_s = -7200
    scene.mesh.relays["c"].wall_offset_s = 7200
    scene.order("a", lambda node: node.overrides.pin("default", SPARE, 20, "sue", cluster=True))
    scene.mesh.run(17)
    assert scene.list_obeying() == ["a", "b", "c"]
    scene.mesh.run(3)
    assert scene.list_obeying() == []


@only("stop")
@pytest.mark.parametrize(
    ("absence", "offset_s", "decision"),
    [
        ("stopped", 7200, OrderAction.REMOVE),
        *for_release(("stopped before the stop", 0, OrderAction.RELEASE), ("cut off", 7200, OrderAction.RELEASE)),
    ],
)
def test_a_resume_releases_no_mail_that_a_removal_has_missed(scene, absence, offset_s, decision):
    mesh = scene.mesh
    scene.start()
    mesh.relays["c"].wall_offset_s = offset_s
    if absence == "stopped before the stop":
        mesh.kill("main")
        mesh.kill("spare")
    else:
        scene.give()
    mesh.send("c", ["spam@example.net"], sender=SENDER)
    mesh.run(2)
    scene.cut() if absence == "cut off" else scene.stop()
    scene.give()
    scene.order("a", lambda node: node.senders.change_mail(OrderAction.REMOVE, SENDER, "sue", "", cluster=True))
    scene.undo()
    mesh.restart("main")
    scene.heal() if absence == "cut off" else scene.restart("c")
    mesh.run(AGREE_S)
    mesh.send("c", ["good@example.net"], sender=SENDER)
    mesh.run(15)
    assert (mesh.delivered, mesh.held) == (1, 1)
    (finding,) = [finding for finding in mesh.health("c") if finding.cause is Cause.SENDER_MAIL_HELD]
    assert finding.text.startswith(f"1 held here that `sender remove` has missed: {SENDER}")
    assert dict(call(mesh, "a", "ListSenders", pb.ListSendersRequest()).missed) == {SENDER: 1}
    (queued,) = call(mesh, "c", "GetQueue", pb.GetQueueRequest(limit=9)).deliveries
    (why,) = call(mesh, "c", "Why", pb.WhyRequest(queue_id=queued.queue_id)).deliveries
    (found,) = call(mesh, "c", "Search", pb.SearchRequest(origins=[queued.queue_id])).records
    for text in (queued.reason, why.answer, found.outcomes[0].reply):
        assert text.endswith(f"the sender {SENDER} is resumed, but the removal of its mail has missed this")
    assert why.next == f"nothing, until `smtpmesh sender release {SENDER}`"

    result = scene.order("c", lambda node: node.senders.change_mail(decision, SENDER, "sue", "", cluster=True))
    mesh.run(15)
    assert (result.deliveries, mesh.held) == (1, 0)
    assert mesh.delivered == (2 if decision is OrderAction.RELEASE else 1)
