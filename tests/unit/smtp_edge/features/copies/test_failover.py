"""The real feed, keeper and queue under combined faults, on the simulated machines of a mesh.

The only smart host defers all mail until a test calls `deliver`, so the mail of relay `a` waits and has copies.
"""

import asyncio
import errno
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from msgspec.structs import replace

from smtp_edge.admin.calls.queue import get_message, get_queue, why
from smtp_edge.admin.metrics.sample import _count_sent_bytes
from smtp_edge.admin.responses.drain_progress import read_progress
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.cli.mail.queue_tables import show_message, show_queue
from smtp_edge.config.settings import QueueSettings
from smtp_edge.control.queue_commands import QueueOrderError
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.control.recovery.restored_queue import order_hold
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.receive.data.writer import KEPT_BYTES_MAX
from smtp_edge.features.copies import kept_queue
from smtp_edge.features.copies.cluster import Cluster
from smtp_edge.features.copies.feed import Feed
from smtp_edge.features.copies.keeper import Keeper
from smtp_edge.features.copies.kept_queue import FOLDER, SUFFIX, KeptQueue
from smtp_edge.features.copies.record import FILE, CopiesRecord
from smtp_edge.features.copies.second_copies import SecondCopies
from smtp_edge.node.node import Node
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.machine.disk import Backup, DiskFault
from smtp_edge.simulation.settings import QUEUE
from smtp_edge.testing.faults import HostReply
from smtpmesh.admin.v1 import admin_pb2 as pb

pytestmark = pytest.mark.slow


class Site:
    """A mesh whose relays all have `copies = 2`. Only `a` has several `workers`."""

    def __init__(self, names: str, workers: int = 1, bandwidth_mbps: float = math.inf, **settings: Any) -> None:
        queue = replace(QUEUE, copies=2, retry_first_s=5, retry_max_s=5, in_doubt_hold_s=8, cut_through=False)
        self.mesh = mesh = Mesh(queue=replace(queue, **settings), sample_s=0, bandwidth_mbps=bandwidth_mbps)
        mesh.host("out")
        for name in names:
            mesh.relay(name, exits=["out"], workers=workers if name == "a" else 1)
        mesh.answer("out", HostReply(450))
        mesh.run(1)
        self.relays = mesh.relays

    def until(self, condition: Callable[[], object]) -> None:
        for _ in range(600):
            if condition():
                return
            self.mesh.run(0.1)
        pytest.fail("the condition did not hold within a virtual minute")

    def keeper_of(self, name: str, *, unless: str = "") -> str:
        def find() -> str:
            return self.relays[name].node.copies.status().keeper if self.relays[name].alive else ""

        self.until(lambda: find() not in ("", unless))
        return find()

    def others(self, *names: str) -> list[str]:
        return [name for name in self.relays if name not in names]

    def send(self) -> None:
        """Offer five messages to `a`."""
        now, offered = self.mesh.now, self.mesh.ledger.offered
        self.mesh.load("a", 10, since=now, until=now + 0.55, even=True)
        self.mesh.run(1)
        assert self.mesh.ledger.offered > offered
        assert not any(self.waiting(name) for name in self.others("a"))

    def start_with(self, name: str, backup: Backup | None) -> None:
        self.mesh.kill(name)
        self.relays[name].disk.replace(backup)
        self.mesh.restart(name)

    def waiting(self, name: str) -> list[str]:
        """Return the states of the mail in a relay's queue."""
        return [item.state for item in self.relays[name].read_queue()]

    def problems(self, name: str) -> str:
        return "; ".join(problem.text for problem in self.relays[name].node.problems.current())

    def remove_all(self) -> str:
        """Remove all mail at `a`. Returns the error that the operator sees, if any."""
        answers = list[str]()

        async def remove(node: Node) -> None:
            try:
                await node.queue_commands.carry_out(QueueOrder(OrderAction.REMOVE, Selection(), "ann", all=True))
                answers.append("")
            except QueueOrderError as error:
                answers.append(str(error))

        self.mesh._runner.spawn(self.relays["a"].call(remove))
        self.until(lambda: bool(answers))
        return answers[0]

    def call(self, name: str, work: Callable[[Node], Awaitable[Any]]) -> Any:
        """Run `work` in the process of a relay, and return its result."""
        answers = list[Any]()

        async def note(node: Node) -> None:
            answers.append(await work(node))

        self.mesh._runner.spawn(self.relays[name].call(note))
        self.until(lambda: bool(answers))
        return answers[0]

    def stop_keeping(self, name: str) -> None:
        """Make a relay keep no more copies, so that an heir has the only copy of what it takes over."""
        self.mesh.drain(name)
        self.mesh.run(1)
        self.mesh.restart(name)
        self.mesh.run(8)

    def forget(self, name: str, *, at: str) -> None:
        async def forget(node: Node) -> None:
            node.gossip.forget(self.relays[name].node_id)

        self.call(at, forget)

    def deliver(self) -> list[int]:
        """Let the smart host accept mail, and return how often each accepted message has arrived in the end."""
        self.mesh.answer("out")
        self.mesh.run(20)
        assert self.mesh.accepted
        return sorted({self.mesh.ledger.deliveries.get(name, 0) for name in self.mesh.ledger.accepted})


@pytest.fixture
def build() -> Iterator[Callable[..., Site]]:
    with ExitStack() as stack:

        def build(names: str = "abc", **settings: Any) -> Site:
            site = Site(names, **settings)
            stack.enter_context(site.mesh)
            return site

        yield build


# -- takeovers ---------------------------------------------------------------------------------------------------------


def test_a_relay_that_once_died_with_an_empty_queue_is_taken_over_again(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.mesh.kill("a")
    site.mesh.run(10)
    site.mesh.restart("a")
    assert site.keeper_of("a") == keeper
    site.send()
    site.mesh.destroy("a")
    assert site.deliver() == [1]


def test_the_heir_has_a_second_copy_before_the_returning_owner_gives_the_mail_up(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    site.mesh.kill("a")
    site.until(lambda: site.waiting("b"))
    site.mesh.restart("a")
    site.until(lambda: not site.waiting("a"))
    site.mesh.destroy("b")
    assert site.deliver() == [1]


def test_mail_that_two_relays_took_from_each_other_stays_on_both_and_arrives_once(build, monkeypatch) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    site.mesh.kill("a")
    site.until(lambda: site.waiting("b"))
    connect = Cluster.connect

    def connect_one_way(cluster: Cluster, node: Any) -> Any:
        if cluster.node_id == site.relays["a"].node_id:
            raise ConnectionRefusedError
        return connect(cluster, node)

    with monkeypatch.context() as patch:
        patch.setattr(Cluster, "connect", connect_one_way)
        site.mesh.restart("a")
        site.until(site.relays["a"].read_copies)
        site.mesh.kill("b")
        site.until(lambda: site.relays["a"].counters.takeovers)
    site.mesh.restart("b")
    while site.waiting("b") and site.mesh.now < 60:
        site.mesh.run(0.001)
    assert (site.waiting("b"), len(site.relays["b"].read_copies())) == ([], 5)
    site.mesh.run(10)
    assert site.deliver() == [1]


@pytest.mark.parametrize("fails", ["before the queue has the step", "before the file has the step"])
def test_a_takeover_that_stops_half_way_is_shown_and_doubles_nothing(build, monkeypatch, fails) -> None:
    monkeypatch.setattr(kept_queue, "STEP_COUNT", 2)
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    adopt = SecondCopies.adopt

    async def adopt_and_fail(copies: SecondCopies, *values: Any) -> None:
        first = not site.waiting(keeper)
        if first or "file" in fails:
            await adopt(copies, *values)
        if not first:
            raise StoreError("the disk is full")

    monkeypatch.setattr(SecondCopies, "adopt", adopt_and_fail)
    site.mesh.kill("a")
    site.until(lambda: site.problems(keeper))
    assert site.problems(keeper) == "the mail of a cannot be taken over: the disk is full"
    site.mesh.restart("a")
    site.mesh.run(10)
    assert (len(site.waiting(keeper)), site.problems(keeper)) == (4 if "file" in fails else 2, "")
    assert site.deliver() == [1]


def test_an_heir_with_a_full_disk_still_reports_its_takeover_to_the_returning_owner(build) -> None:
    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.mesh.kill("a")
    site.until(lambda: site.relays[heir].counters.takeovers)
    site.relays[heir].disk.fault = DiskFault.FULL
    site.mesh.restart("a")
    assert site.deliver() == [1]


def test_an_owner_that_cannot_save_its_record_still_asks_what_was_taken_over(build, monkeypatch) -> None:
    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.mesh.kill("a")
    site.until(lambda: site.relays[heir].counters.takeovers)

    def fail(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(CopiesRecord, "save", fail)
    site.mesh.restart("a")
    assert site.deliver() == [1]


def test_mail_that_one_keeper_has_taken_over_is_not_taken_over_again_by_the_next(build) -> None:
    site = build("abcd", in_doubt_hold_s=30)
    heir = site.keeper_of("a")
    site.send()
    site.mesh.kill("a")
    site.until(lambda: site.relays[heir].counters.takeovers)
    site.mesh.partition(["a"], [heir])
    site.mesh.restart("a")
    site.keeper_of("a", unless=heir)
    site.mesh.destroy("a")
    assert site.deliver() == [1]


def test_a_returning_owner_asks_its_keeper_even_if_it_holds_nothing_in_doubt(build) -> None:
    site = build("ab", copies_takeover="alone", in_doubt_hold_s=0)
    site.send()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    site.relays["b"].disk.commit_s = 0.2
    site.mesh.restart("a")
    assert site.deliver() == [1]


@pytest.mark.parametrize("owner", ["killed", "frozen"])
@pytest.mark.parametrize("then", ["the heir returns", "the heir is forgotten"])
def test_an_owner_that_was_away_waits_for_its_dead_heir_even_with_alone(build, owner, then) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    if owner == "killed":
        site.mesh.kill("a")
    else:
        site.mesh.freeze("a", 15)
    site.until(lambda: len(site.waiting("b")) == 5)
    site.mesh.run(1)
    site.mesh.kill("b")
    site.mesh.run(15)
    if owner == "killed":
        site.mesh.restart("a")
    assert site.deliver() == [0]
    assert "older mail is not sent, because b may have taken it over" in site.problems("a")
    if then == "the heir returns":
        site.mesh.restart("b")
    else:
        site.forget("b", at="a")
    assert site.deliver() == [1]


def test_with_alone_both_relays_deliver_the_mail_if_their_link_fails(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    site.mesh.partition(["a"], ["b"])
    site.mesh.run(20)
    assert site.deliver() == [2]


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_with_alone_a_relay_that_starts_by_itself_sends_only_new_mail(build, end) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    older = site.mesh.accepted
    getattr(site.mesh, end)("b")
    site.mesh.run(4)
    site.mesh.restart("a")
    site.mesh.run(20)
    site.mesh.load("a", 10, since=site.mesh.now, until=site.mesh.now + 0.55, even=True)
    assert site.deliver() == [0, 1]
    assert len(site.waiting("a")) == older


def test_mail_that_waits_for_an_absent_keeper_is_shown_as_blocked(build) -> None:
    site = build("ab")
    site.send()
    site.mesh.kill("b")
    site.mesh.restart("a")
    site.mesh.run(15)
    assert "older mail is not sent" in site.problems("a")
    queue = site.call("a", lambda node: get_queue.function(node, pb.GetQueueRequest()))
    name = queue.deliveries[0].queue_id
    message = site.call("a", lambda node: get_message.function(node, pb.GetMessageRequest(queue_id=name)))
    (reason,) = site.call("a", lambda node: why.function(node, pb.WhyRequest(queue_id=name))).deliveries
    assert [it.blocked for it in (*queue.deliveries, *message.deliveries, reason.delivery)] == [True] * 7
    listed = show_queue({"a": queue}, 10, site.relays["a"].wall())
    assert (listed.count(" blocked "), listed.count("has not confirmed"), " now " in listed) == (5, 5, False)
    assert "next attempt" not in show_message("a", message)
    assert ("has not confirmed" in reason.answer, "smtpmesh health" in reason.next) == (True, True)
    site.mesh.restart("b")
    site.mesh.run(15)
    assert not any(
        it.blocked for it in site.call("a", lambda node: get_queue.function(node, pb.GetQueueRequest())).deliveries
    )


def test_an_owner_that_has_outlived_its_keeper_ends_the_wait_with_alone(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    site.mesh.restart("a")
    site.keeper_of("a")
    site.mesh.kill("b")
    assert site.deliver() == [1]


def test_mail_gets_its_copy_elsewhere_if_the_next_keeper_falls_silent_before_it_answers(build, monkeypatch) -> None:
    """After a freeze, gossip needs longer to miss a relay than clients wait for a copy."""
    site = build("abcd")
    first, open_session, silent = site.keeper_of("a"), Feed._open_for_writing, list[str]()

    async def open_in_vain(feed: Feed, node: Any, connection: Any, **mode: bool) -> Any:
        if feed._name == "a" and not silent:
            silent.extend(name for name, relay in site.relays.items() if relay.node_id == node)
            site.relays[silent[0]].freeze(60)
        return await open_session(feed, node, connection, **mode)

    site.mesh.freeze("a", 13)
    site.mesh.kill(first)
    monkeypatch.setattr(Feed, "_open_for_writing", open_in_vain)
    site.until(lambda: silent)
    site.mesh.send("a", "ann@example.org", at=site.mesh.now)
    site.until(lambda: site.mesh.accepted)
    (last,) = site.others("a", first, *silent)
    assert len(site.relays[last].read_copies()) == 1


@pytest.mark.parametrize(("slow_s", "copies"), [(7, 1), (30, 0)])
def test_a_client_waits_up_to_ten_seconds_for_a_keeper_that_is_opening_a_session(
    build, monkeypatch, slow_s, copies
) -> None:
    """A keeper first finishes its takeover, and has that mail copied. Both are slow if a third relay is frozen."""
    site, open_session = build("ab"), Keeper._open_session

    async def open_slowly(keeper: Keeper, owner: Any, opening: Any) -> Any:
        await asyncio.sleep(slow_s)
        return await open_session(keeper, owner, opening)

    monkeypatch.setattr(Keeper, "_open_session", open_slowly)
    site.mesh.kill("b")
    site.mesh.restart("b")
    site.mesh.send("a", "ann@example.org", at=site.mesh.now + 0.1)
    assert site.mesh.run_until(lambda: bool(site.mesh.accepted), 10.5)
    assert len(site.relays["b"].read_copies()) == copies


def test_a_damaged_file_is_reported_and_its_owner_makes_new_copies(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    site.mesh.kill("b")
    (path,) = (site.relays["b"].disk.folder / FOLDER).glob(f"*{SUFFIX}")
    path.write_bytes(b"\xff" * 4096)
    path.with_name(f"{path.name}-wal").unlink()
    site.mesh.restart("b")
    site.mesh.run(10)
    assert ".damaged is damaged" in site.problems("b")
    next((site.relays["b"].disk.folder / FOLDER).glob("*.damaged")).unlink()
    site.mesh.destroy("a")
    assert (site.deliver(), site.problems("b")) == ([1], "")


def test_without_a_majority_the_copies_wait_and_health_says_so(build) -> None:
    site = build("ab")
    site.send()
    site.mesh.destroy("a")
    assert site.deliver() == [0]
    assert "messages of a are not delivered: too few nodes confirm that it is dead" in site.problems("b")


def test_a_keeper_opens_no_session_with_an_owner_that_it_considers_dead(build, monkeypatch) -> None:
    site = build("ab", copies_takeover="alone")
    owner, opened, open_session = site.relays["a"].node_id, list[Any](), KeptQueue.open_session
    site.keeper_of("a")
    monkeypatch.setattr("smtp_edge.features.copies.keeper.is_dead", lambda _standing, node: node == owner)
    monkeypatch.setattr(
        KeptQueue, "open_session", lambda kept, node, *rest: opened.append(node) or open_session(kept, node, *rest)
    )
    site.mesh.restart("a")
    site.mesh.run(10)
    assert set(opened) == {site.relays["b"].node_id}


# -- witnesses ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("owner", ["killed", "frozen"])
@pytest.mark.parametrize("then", ["left", "new disk"])
def test_a_returning_owner_learns_from_a_witness_what_a_lost_heir_took_over(build, owner, then) -> None:
    site = build()
    heir = site.keeper_of("a")
    (witness,) = site.others("a", heir)
    site.send()
    if owner == "killed":
        site.mesh.kill("a")
    else:
        site.mesh.freeze("a", 30)
    assert site.deliver() == [1]
    site.mesh.restart(witness)
    if then == "left":
        site.relays[heir].stop()
    else:
        site.start_with(heir, None)
    site.mesh.run(5)
    if owner == "killed":
        site.mesh.restart("a")
    site.mesh.run(10)
    assert (site.deliver(), site.waiting("a"), site.problems("a")) == ([1], [], "")


@pytest.mark.parametrize("then", ["new disk", "restored"])
def test_an_owner_waits_for_a_late_witness_if_its_keeper_may_have_forgotten_a_takeover(build, then) -> None:
    site = build()
    heir = site.keeper_of("a")
    (witness,) = site.others("a", heir)
    site.send()
    site.mesh.run(5)
    backup = site.relays[heir].disk.back_up()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    site.start_with(heir, backup if then == "restored" else None)
    site.mesh.run(5)
    site.mesh.kill(witness)
    site.mesh.restart("a")
    site.mesh.run(4)
    site.mesh.restart(witness)
    assert (site.deliver(), site.waiting("a")) == ([1], [])


def test_a_restored_keeper_that_has_only_waited_for_the_owner_causes_no_hold(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.run(5)
    backup = site.relays[keeper].disk.back_up()
    site.mesh.run(5)
    site.mesh.kill("a")
    site.start_with(keeper, backup)
    site.until(lambda: site.relays[keeper].alive and "this node was restored" in site.problems(keeper))
    site.mesh.restart("a")
    assert site.deliver() == [1]


@pytest.mark.parametrize("back_first", ["heir", "owner"])
def test_mail_is_held_if_its_heir_had_the_only_copy_and_has_lost_its_disk(build, back_first) -> None:
    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.stop_keeping(*site.others("a", heir))
    site.mesh.kill("a")
    site.until(lambda: site.waiting(heir))
    site.mesh.run(5)
    site.mesh.kill(heir)
    if back_first == "owner":
        site.mesh.restart("a")
        site.mesh.run(15)
    site.start_with(heir, None)
    if back_first == "heir":
        site.mesh.restart("a")
    assert (site.deliver(), site.waiting("a")) == ([0], ["held"] * 5)
    assert f"{heir} may have taken it over, and has lost its record" in site.problems("a")
    site.mesh.release("a")
    assert (site.deliver(), site.problems("a")) == ([1], "")


def test_mail_that_came_after_the_owner_s_return_is_not_held_for_a_lost_heir(build) -> None:
    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.stop_keeping(*site.others("a", heir))
    site.mesh.kill("a")
    site.until(lambda: site.waiting(heir))
    site.mesh.run(5).kill(heir)
    site.mesh.restart("a")
    site.mesh.run(8).send("a", "new@example.org")
    site.mesh.run(7)
    site.start_with(heir, None)
    assert (site.deliver(), site.waiting("a")) == ([0, 1], ["held"] * 5)


@pytest.mark.parametrize("way_out", ["returns", "is forgotten"])
def test_mail_that_an_absent_keeper_may_have_taken_waits_until_the_operator_acts(build, way_out) -> None:
    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.stop_keeping(*site.others("a", heir))
    site.mesh.kill("a")
    site.until(lambda: site.waiting(heir))
    site.mesh.kill(heir)
    site.mesh.restart("a")
    assert site.deliver() == [0]
    assert f"`smtpmesh node forget {site.relays[heir].node_id}`" in site.problems("a")
    site.mesh.load("a", 10, since=site.mesh.now, until=site.mesh.now + 0.55, even=True)
    assert site.deliver() == [0, 1], "new mail does not wait"
    if way_out == "returns":
        site.mesh.restart(heir)
    else:
        site.forget(heir, at="a")
    assert (site.deliver(), site.problems("a")) == ([1], "")


def test_a_dead_keeper_is_not_waited_for_if_the_others_have_agreed_to_no_takeover(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.kill(keeper)
    site.mesh.restart("a")
    assert (site.deliver(), site.problems("a")) == ([1], "")


@pytest.mark.parametrize(("stops_first", "arrivals"), [("b", [1]), ("a", [0])])
def test_one_of_two_relays_does_not_wait_for_a_keeper_that_it_saw_stop(build, stops_first, arrivals) -> None:
    site = build("ab")
    site.send()
    for name in stops_first, *site.others(stops_first):
        site.mesh.stop(name)
        site.mesh.run(4)
    site.mesh.restart("a")
    assert site.deliver() == arrivals


def test_an_owner_that_has_just_started_asks_the_witness_although_its_heir_is_forgotten(build) -> None:
    site = build()
    heir = site.keeper_of("a")
    (witness,) = site.others("a", heir)
    site.send()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    site.mesh.kill(heir)
    site.mesh.kill(witness)
    site.mesh.restart("a")
    site.until(lambda: site.relays["a"].alive)
    site.forget(heir, at="a")
    site.mesh.run(2)
    site.mesh.restart(witness)
    assert (site.deliver(), site.waiting("a")) == ([1], [])


def test_an_owner_waits_for_the_report_of_a_witness_that_it_has_chosen_as_its_keeper(build, monkeypatch) -> None:
    def delay(name: str, for_s: float) -> None:
        original = getattr(Keeper, name)

        async def call(*values: Any) -> Any:
            await asyncio.sleep(for_s)
            return await original(*values)

        monkeypatch.setattr(Keeper, name, call)

    site = build()
    heir = site.keeper_of("a")
    site.send()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    site.mesh.kill(heir)
    site.mesh.run(5)
    site.forget(heir, at=site.others("a", heir)[0])
    delay("answer", 0.5)
    delay("_report_taken", 3)
    site.mesh.restart("a")
    assert (site.deliver(), site.waiting("a")) == ([1], [])


def test_a_keeper_that_gossip_no_longer_knows_can_be_forgotten(build) -> None:
    site = build("ab")
    site.send()
    site.mesh.kill("b")
    site.mesh.restart("a")
    assert site.deliver() == [0]
    site.forget("b", at="a")
    assert site.deliver() == [1]


# -- drains ------------------------------------------------------------------------------------------------------------


def test_a_keeper_is_not_drained_while_it_has_the_only_copies(build) -> None:
    site = build("ab")
    site.send()
    site.mesh.drain("b")
    site.mesh.run(5)
    assert site.call("b", read_progress).done, "the owner has the mail, and no other relay could keep the copies"
    site.mesh.destroy("a")
    site.mesh.run(10)
    progress = site.call("b", read_progress)
    assert (progress.done, progress.copies) == (False, 5)
    assert "a drain waits until a has moved its copies" in site.problems("b")


def test_a_relay_is_not_drained_while_its_mail_is_deferred(build) -> None:
    site = build("ab")
    site.send()
    site.mesh.kill("b")
    site.mesh.drain("a")
    site.mesh.run(2)
    progress = site.call("a", read_progress)
    assert (progress.done, progress.waiting, progress.copies) == (False, 5, 0)


def test_the_warning_of_a_drain_ends_when_the_copies_have_moved(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.drain(keeper)
    assert site.call(keeper, read_progress).copies == 5
    assert "a drain waits" in site.problems(keeper)
    site.mesh.run(15)
    assert "a drain waits" not in site.problems(keeper)


def test_a_keeper_is_drained_when_its_copies_have_moved(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.drain(keeper)
    site.until(lambda: site.call(keeper, read_progress).done)
    assert site.relays["a"].node.copies.status().keeper == site.others("a", keeper)[0]


# -- restored backups --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [0, 1])
def test_mail_that_came_after_a_backup_is_delivered_by_the_keeper(build, restarts) -> None:
    site = build("ab")
    site.send()
    backup = site.relays["a"].disk.back_up()
    for _ in range(restarts):
        site.mesh.restart("a")
        site.mesh.run(3)
    site.send()
    site.start_with("a", backup)
    site.mesh.run(10)
    assert site.deliver() == [1]


def test_a_restored_relay_also_asks_a_keeper_that_its_backup_does_not_name(build) -> None:
    site = build()
    former = site.keeper_of("a")
    site.send()
    backup = site.relays["a"].disk.back_up()
    site.mesh.restart(former)
    keeper = site.keeper_of("a", unless=former)
    site.send()
    site.mesh.run(5)
    site.mesh.kill("a")
    site.until(lambda: site.waiting(keeper))
    assert site.deliver() == [1]
    site.start_with("a", backup)
    site.mesh.run(20)
    assert site.mesh.doubled == 0


def test_a_backup_from_before_the_copies_gives_up_what_the_keeper_has(build) -> None:
    site = build()
    site.send()
    site.mesh.kill("a")
    (site.relays["a"].disk.folder / "queue" / FILE).unlink()
    site.mesh.restart("a")
    site.mesh.run(10)
    assert site.deliver() == [1]


def test_a_restored_keeper_does_not_repeat_a_takeover_that_the_witnesses_have_forgotten(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    backup = site.relays[keeper].disk.back_up()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    site.start_with(*site.others("a", keeper), None)
    site.mesh.run(10)
    site.start_with(keeper, backup)
    site.mesh.run(20)
    assert site.deliver() == [1]
    assert "this node was restored" in site.problems(keeper)


def test_a_restored_keeper_without_mail_of_its_own_does_not_send_what_the_owner_has_delivered(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.run(5)
    backup = site.relays[keeper].disk.back_up()
    assert site.deliver() == [1]
    site.mesh.destroy("a")
    site.start_with(keeper, backup)
    assert site.deliver() == [1]
    assert "this node was restored" in site.problems(keeper)


def test_a_lone_keeper_that_is_restored_with_hold_holds_what_it_takes_over_again(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    backup = site.relays["b"].disk.back_up()
    site.mesh.destroy("a")
    assert site.deliver() == [1]
    site.mesh.kill("b")
    site.relays["b"].disk.replace(backup)
    order_hold(site.relays["b"].disk.folder)
    site.mesh.restart("b")
    site.mesh.run(20)
    assert (site.deliver(), site.waiting("b")) == ([1], ["held"] * 5)


def test_a_restored_keeper_delivers_the_copies_that_it_has_got_since(build) -> None:
    site = build("ab", copies_takeover="alone")
    site.send()
    backup = site.relays["b"].disk.back_up()
    site.mesh.restart("b")
    site.mesh.run(5)
    site.start_with("b", backup)
    site.mesh.run(10)
    site.mesh.destroy("a")
    assert site.deliver() == [1]


# -- old copies --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("then", ["new disk", "restored", "dead"])
def test_a_former_keeper_does_not_send_what_was_removed_while_it_was_away(build, then) -> None:
    site = build()
    former = site.keeper_of("a")
    backup = site.relays["a"].disk.back_up()
    site.send()
    site.relays[former].stop()
    site.keeper_of("a", unless=former)
    assert site.remove_all() == ""
    if then == "dead":
        site.mesh.destroy("a")
    else:
        site.start_with("a", backup if then == "restored" else None)
    site.mesh.run(15)
    site.mesh.restart(former)
    assert site.deliver() == [0]
    assert (site.relays[former].read_copies(), site.waiting(former), site.problems(former)) == (set(), [], "")


@pytest.mark.parametrize("told", ["keeper", "witness"])
def test_copies_are_not_delivered_after_their_owner_has_worked_without_a_keeper(build, told) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    for name in site.others("a"):
        site.mesh.drain(name)
    site.mesh.run(1)
    site.mesh.kill(keeper)
    if told == "keeper":
        site.mesh.restart(keeper)
    assert site.deliver() == [1]
    site.mesh.kill("a")
    site.mesh.restart(keeper)
    site.mesh.run(20)
    assert (site.deliver(), site.waiting(keeper)) == ([1], [])
    assert "it has worked without a keeper" in site.problems(keeper)
    site.forget("a", at=keeper)
    site.mesh.run(35)
    assert site.waiting(keeper) == ["held"] * 5


def test_a_takeover_waits_for_the_other_worker_which_alone_knows_that_the_copies_are_old(build) -> None:
    site = build("abcd", workers=2)
    site.keeper_of("a-1")
    site.keeper_of("a-2")
    site.mesh.send("a", "ann@example.org")
    site.mesh.run(2)
    for name in "bcd":
        site.relays[name].stop()
    site.mesh.run(10)
    assert site.deliver() == [1]
    site.mesh.destroy("a")
    for name in "bcd":
        site.mesh.restart(name)
    site.mesh.run(40)
    assert site.deliver() == [1]
    assert any("the nodes that would know do not answer" in site.problems(name) for name in "bcd")


def test_old_copies_that_nobody_can_vouch_for_are_held(build) -> None:
    site = build("ab")
    site.send()
    site.relays["b"].stop()
    site.mesh.run(10)
    assert site.remove_all() == ""
    site.start_with("a", None)
    site.mesh.restart("b")
    assert site.deliver() == [0]
    assert set(site.waiting("b")) == {"held"}
    assert "5 are held because they came from old copies" in site.problems("b")


def test_mail_that_was_held_for_old_copies_is_shown_by_whoever_has_it(build) -> None:
    site = build("ab")
    site.send()
    site.relays["b"].stop()
    site.mesh.run(10)
    site.start_with("a", None)
    site.mesh.restart("b")
    site.until(lambda: site.waiting("b"))
    site.keeper_of("b")
    site.mesh.run(2)
    site.start_with("b", None)
    site.until(lambda: site.waiting("a"))
    site.mesh.run(5)
    assert set(site.waiting("a")) == {"held"}
    assert "are held because they came from old copies" in site.problems("a")


def test_a_keeper_that_died_with_the_owner_delivers_when_all_others_deny_a_later_keeper(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    site.mesh.destroy("a")
    site.mesh.restart(keeper)
    assert site.deliver() == [1]


def test_an_order_to_remove_mail_fails_on_a_relay_that_is_cut_off(build) -> None:
    site = build()
    site.send()
    site.mesh.partition(["a"], site.others("a"))
    assert "has not confirmed" in site.remove_all(), "before it has noticed"
    site.mesh.run(20)
    assert "has not confirmed" in site.remove_all()


def test_an_order_to_remove_mail_fails_while_a_stopped_keeper_has_no_successor(build) -> None:
    site = build()
    site.send()
    for name in site.others("a"):
        site.relays[name].stop()
    site.mesh.run(20)
    assert "has not confirmed" in site.remove_all()


# -- a queue under another node id -------------------------------------------------------------------------------------


def move_disk(site: Site, source: str, target: str) -> None:
    """Start the relay `target` with the data directory of `source`, as if `source` had got a new key."""
    site.start_with(target, site.relays[source].disk.back_up())


@pytest.mark.parametrize("away_s", [0, 40], ids=["before a takeover", "after a takeover"])
def test_a_queue_that_returns_under_a_new_node_id_gets_its_keeper_back(build, away_s) -> None:
    site = build()
    keeper = site.keeper_of("a")
    (renamed,) = site.others("a", keeper)
    site.send()
    site.mesh.stop("a")
    site.mesh.run(2 + away_s)
    assert bool(site.waiting(keeper)) == bool(away_s)
    move_disk(site, "a", renamed)
    assert site.keeper_of(renamed) == keeper
    site.mesh.run(40)
    assert site.deliver() == [1]


def test_a_clone_of_a_running_relay_cannot_claim_its_copies(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    (clone,) = site.others("a", keeper)
    site.send()
    move_disk(site, "a", clone)
    site.mesh.run(40)
    assert site.relays[clone].node.copies.status().keeper != keeper
    assert "a" in site.relays[keeper].node.copies.status().owners
    assert (len(site.relays[keeper].read_copies()), site.waiting(keeper)) == (site.mesh.accepted, [])


def test_an_old_clone_of_a_relay_that_is_cut_off_neither_erases_nor_frees_its_copies(build) -> None:
    site = build("abcd")
    keeper = site.keeper_of("a")
    clone, other = site.others("a", keeper)
    backup = site.relays["a"].disk.back_up()
    site.send()
    site.mesh.partition(["a", other], [keeper, clone])
    site.start_with(clone, backup)
    site.mesh.run(20)
    assert (len(site.relays[keeper].read_copies()), site.waiting(keeper)) == (site.mesh.accepted, [])


def test_a_late_keeper_with_a_new_id_doubles_nothing_of_an_owner_with_a_new_id(build, monkeypatch) -> None:
    site = build("abcde")
    keeper = site.keeper_of("a")
    owner, late, witness = site.others("a", keeper)
    site.send()
    monkeypatch.setattr(Feed, "_choose", lambda _: None)  # newer copies elsewhere would prevent the takeover
    for name in ("a", keeper, late):
        site.mesh.stop(name)
    site.mesh.run(2)
    for name in ("a", keeper):
        site.forget(name, at=witness)
    move_disk(site, "a", owner)
    site.mesh.run(10)
    move_disk(site, keeper, late)
    site.mesh.run(35)
    assert len(site.waiting(owner) + site.waiting(late)) == site.mesh.accepted


# -- the choice of the keeper ------------------------------------------------------------------------------------------


def test_mail_that_got_451_for_lack_of_a_keeper_is_not_delivered(build) -> None:
    site = build("ab", copies_missing="defer")
    site.send()
    accepted = site.mesh.accepted
    site.mesh.kill("b")
    site.send()
    site.mesh.run(10)
    site.mesh.restart("b")
    assert site.deliver() == [1]
    assert (site.mesh.accepted, len(site.mesh.ledger.deliveries)) == (accepted, accepted)


@pytest.mark.parametrize("later_s", [0, 1])
def test_a_silent_keeper_is_replaced_as_soon_as_gossip_misses_it(build, later_s) -> None:
    site = build()
    keeper, owner = site.keeper_of("a"), site.relays["a"].node
    site.mesh.run(1 + later_s).freeze(keeper, 30)
    site.mesh.send("a", "ann@example.org", at=site.mesh.now + 2)
    site.until(lambda: site.relays[keeper].node_id not in owner.gossip.standing().heard_at)
    site.mesh.run(0.4)
    assert [owner.copies.status().keeper] == site.others("a", keeper)


@pytest.mark.parametrize(("names", "workers", "owner"), [("abc", 2, "a-1"), ("ab", 1, "a")])
def test_an_idle_owner_gives_up_an_unreachable_keeper_before_mail_comes(build, names, workers, owner) -> None:
    site = build(names, workers=workers)
    site.keeper_of(owner)
    site.mesh.run(5).partition(["a"], list(names[1:]))
    site.mesh.run(20).send("a", "ann@example.org")
    assert site.mesh.run(1).accepted == 1


def test_the_stream_to_a_keeper_is_never_idle_for_half_a_minute(build, monkeypatch) -> None:
    site = build("abc")
    site.keeper_of("a")
    times = []
    add = Feed.add

    def note_time(feed, changes):
        times.append(site.mesh.now)
        add(feed, changes)

    site.mesh.run(5)
    monkeypatch.setattr(Feed, "add", note_time)
    site.mesh.run(25)
    assert 3 <= len(times) <= 6


@pytest.mark.parametrize(("wanted", "zones"), [("other", "xxyx"), ("same", "xyxy")])
def test_copies_move_to_the_preferred_zone_whenever_it_has_a_relay(build, monkeypatch, wanted, zones) -> None:
    zone_of = dict(zip("abcd", zones, strict=True))
    monkeypatch.setattr(Cluster, "zone_of", lambda cluster, node: zone_of[cluster.name_of(node)])
    site = build("abcd", copies_zone=wanted)
    assert site.keeper_of("a") == "c"
    site.mesh.kill("c")
    other = site.keeper_of("a", unless="c")
    site.mesh.restart("c")
    assert site.keeper_of("a", unless=other) == "c"


def test_a_direct_neighbour_keeps_the_copies_although_a_distant_node_is_in_the_preferred_zone(build, monkeypatch):
    monkeypatch.setattr(Cluster, "zone_of", lambda cluster, node: "y" if cluster.name_of(node) == "c" else "x")
    monkeypatch.setattr(Cluster, "is_distant", lambda cluster, node: cluster.name_of(node) == "c")
    site = build("abc")
    site.mesh.run(30)
    assert site.keeper_of("a") == "b"


def test_mail_for_several_recipients_is_not_sent_before_it_has_the_copy_that_it_requires() -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer")) as mesh:
        mesh.host("s1", replies=[HostReply(450, recipient="late@*")])
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        mesh.kill("b", at=1)
        mesh.send("a", ["ann@example.org", "late@example.org"], at=2)  # while a still looks for another keeper
        assert (mesh.run(9).accepted, mesh.delivered) == (0, 0)


@pytest.mark.parametrize(("fault_s", "count"), [(20, 0), (2.5, 1)])
def test_held_mail_is_not_released_before_it_has_the_copy_that_it_requires(fault_s, count) -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer")) as mesh:
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        mesh.stop_sender("a", "ann@client.test", at=0)
        mesh.freeze("b", fault_s, at=1.5)
        mesh.send("a", "bob@example.org", sender="ann@client.test", at=2)
        mesh.resume_sender("a", "ann@client.test", at=2.5)
        assert (mesh.run(15).accepted, len(mesh.ledger.deliveries), mesh.held) == (count, count, 0)


def test_a_cut_through_attempt_keeps_its_file_when_the_message_gets_no_copy() -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer")) as mesh:
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        mesh.kill("b", at=1)
        mesh.hang("s1", "rcpt", delay_s=10)
        mesh.send("a", "ann@example.org", size_bytes=KEPT_BYTES_MAX + 100, at=2)
        relay = mesh.run(9).relays["a"]
        spool = relay.disk.folder / "queue" / "spool"
        assert (relay.read_queue(), len(list(spool.glob("?" * 32)))) == ([], 1)
        assert (mesh.run(30).accepted, mesh.delivered, list(spool.glob("?" * 32))) == (1, 1, [])


def test_a_message_that_got_no_copy_is_not_offered_to_a_peer_that_appears_later() -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer")) as mesh:
        mesh.host("s1")
        mesh.relay("a")
        mesh.relay("b", exits=["s1"])
        mesh.way("a", "b", lost_replies=1)
        mesh.kill("b", at=1)
        mesh.restart("b", at=8)
        for number in range(6):
            mesh.send("a", f"ann{number}@example.org", at=8 + number / 4)
        assert set(mesh.run(25).ledger.deliveries) <= set(mesh.ledger.accepted)


# -- large mail on slow links ------------------------------------------------------------------------------------------

LARGE_BYTES = 8_000_000
"""At 10 Mbit/s, one such message needs longer than a keeper may be silent."""
SMALL_S = 3.0
"""A small message may wait for the batch that is under way and for its own, which take a second or two each."""


def send_large(site: Site, count: int) -> None:
    accepted = site.mesh.accepted
    for _ in range(count):
        site.mesh.send("a", ["large@example.test"], size_bytes=LARGE_BYTES)
    site.until(lambda: site.mesh.accepted == accepted + count)


def measure_small(site: Site, name: str) -> float:
    """Return the virtual seconds until a small message has its 250."""
    began = site.mesh.now
    accepted = site.mesh.accepted
    site.mesh.send(name, ["small@example.test"])
    site.until(lambda: site.mesh.accepted > accepted)
    return site.mesh.now - began


def test_small_mail_passes_a_backlog_on_its_way_to_a_new_keeper(build: Callable[..., Site]) -> None:
    site = build(bandwidth_mbps=10)
    first = site.keeper_of("a")
    send_large(site, 2)
    site.mesh.stop(first)
    site.mesh.run(4)
    assert max(measure_small(site, "a") for _ in range(3)) < SMALL_S
    assert not site.relays["a"].node.copies.status().keeper
    site.keeper_of("a", unless=first)
    site.start_with("a", None)
    assert site.deliver() == [1]


def test_small_mail_passes_a_large_message_whose_client_waits_for_the_whole_copy(build: Callable[..., Site]) -> None:
    site = build(bandwidth_mbps=10)
    site.keeper_of("a")
    site.mesh.send("a", ["large@example.test"], size_bytes=LARGE_BYTES)
    site.mesh.run(1)
    assert measure_small(site, "a") < SMALL_S
    assert site.mesh.accepted == 1
    site.until(lambda: site.mesh.accepted == 2)
    site.start_with("a", None)
    assert site.deliver() == [1]


def test_small_mail_passes_a_large_message_quickly_even_on_a_narrow_line(build: Callable[..., Site]) -> None:
    site = build(bandwidth_mbps=2)
    keeper = site.relays[site.keeper_of("a")]
    site.mesh.send("a", ["large@example.test"], size_bytes=2_500_000)
    site.mesh.run(1)
    assert max(measure_small(site, "a") for _ in range(5)) < 1.5
    site.until(lambda: site.mesh.accepted == 6)
    counts = _count_sent_bytes(site.relays["a"].node)
    assert 2_500_000 < counts[f"peer:{keeper.node_id}", keeper.name, "copies"] < 2_550_000


def test_a_large_message_goes_to_the_next_keeper_if_the_first_dies_in_the_middle(build: Callable[..., Site]) -> None:
    site = build("abcd", bandwidth_mbps=10)
    first = site.keeper_of("a")
    site.mesh.kill(first, at=site.mesh.now + 3)
    send_large(site, 1)
    site.mesh.restart(first)
    site.start_with("a", None)
    assert site.deliver() == [1]


def test_an_heir_accepts_small_mail_while_it_copies_what_it_has_taken_over(build: Callable[..., Site]) -> None:
    site = build(bandwidth_mbps=10)
    heir = site.keeper_of("a")
    send_large(site, 2)
    site.mesh.kill("a")
    site.until(lambda: len(site.waiting(heir)) == 2)
    assert max(measure_small(site, heir) for _ in range(3)) < SMALL_S
    assert site.deliver() == [1]


def test_a_keeper_behind_a_very_slow_link_gets_the_time_that_a_piece_needs(build: Callable[..., Site]) -> None:
    site = build(bandwidth_mbps=1, copies_missing="defer")
    site.keeper_of("a")
    session = site.relays["a"].node.copies.feed.record.session
    site.mesh.send("a", ["large@example.test"], size_bytes=2_000_000)
    site.until(lambda: site.mesh.accepted)
    assert site.relays["a"].node.copies.feed.record.session == session


# -- relays that have lost their past ----------------------------------------------------------------------------------


def let_keeper_deliver(site: Site) -> tuple[str, str]:
    """Kill `a`, and have its keeper deliver its mail. Return the names of that heir and of the witness."""
    heir = site.keeper_of("a")
    (witness,) = site.others("a", heir)
    site.send()
    site.mesh.kill("a")
    assert site.deliver() == [1]
    return heir, witness


@pytest.mark.parametrize("disk", ["new", "restored"])
def test_a_witness_that_has_lost_its_past_does_not_rule_out_a_takeover(build, disk: str) -> None:
    site = build()
    site.keeper_of("a")
    site.mesh.run(2)
    backups = {name: relay.disk.back_up() for name, relay in site.relays.items()}
    heir, witness = let_keeper_deliver(site)
    site.start_with(witness, backups[witness] if disk == "restored" else None)
    site.mesh.kill(heir, at=site.mesh.now + 5)
    site.mesh.restart("a", at=site.mesh.now + 6)
    assert site.deliver() == [1]
    assert f"`smtpmesh node forget {site.relays[heir].node_id}`" in site.problems("a")
    site.mesh.restart(heir)
    assert (site.deliver(), site.waiting("a")) == ([1], [])


def test_a_witness_with_a_new_disk_counts_again_once_the_owner_has_met_it(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.start_with(*site.others("a", keeper), None)
    site.mesh.run(10)
    site.send()
    site.mesh.kill(keeper)
    site.mesh.restart("a")
    assert (site.deliver(), site.problems("a")) == ([1], "")


@pytest.mark.parametrize(("witness_then", "left"), [("returns", []), ("has a new disk", ["held"] * 5)])
def test_older_mail_waits_for_the_witness_if_the_keeper_has_lost_its_past(build, witness_then: str, left) -> None:
    site = build()
    heir, witness = let_keeper_deliver(site)
    site.mesh.kill(witness)
    site.start_with(heir, None)
    site.mesh.restart("a")
    assert site.deliver() == [1]
    assert f"`smtpmesh node forget {site.relays[witness].node_id}`" in site.problems("a")
    if witness_then == "returns":
        site.mesh.restart(witness)
    else:
        site.start_with(witness, None)
    assert (site.deliver(), site.waiting("a")) == ([1], left)


def test_a_restored_relay_that_reaches_nobody_at_its_start_sorts_its_mail_later(build) -> None:
    site = build()
    site.keeper_of("a")
    site.send()
    backup = site.relays["a"].disk.back_up()
    assert site.deliver() == [1]
    for name in "bc":
        site.mesh.kill(name)
    site.start_with("a", backup)
    site.mesh.run(10)
    for name in "bc":
        site.mesh.restart(name)
    assert (site.deliver(), site.waiting("a")) == ([1], [])
    assert site.call("a", lambda node: node.store.find_restored()).ended == 5


def test_a_restored_relay_waits_for_a_keeper_whose_full_disk_delays_the_takeover(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    backup = site.relays["a"].disk.back_up()
    site.send()
    site.mesh.run(3)
    site.relays[keeper].disk.fault = DiskFault.FULL
    site.start_with("a", backup)
    assert site.deliver() == [0]
    site.relays[keeper].disk.fault = None
    assert site.deliver() == [1]


def test_a_restored_relay_waits_for_a_keeper_that_had_not_noticed_its_absence(build) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    backup = site.relays["a"].disk.back_up()
    site.send()
    site.mesh.destroy("a")
    site.mesh.run(2)
    site.relays["a"].disk.replace(backup)
    site.mesh.restart("a")
    site.until(lambda: site.waiting(keeper))
    site.mesh.kill(keeper)
    assert site.waiting("a")
    assert site.deliver() == [0]
    site.mesh.restart(keeper)
    assert site.deliver() == [1]


def test_a_keeper_that_could_not_record_its_restore_does_not_deliver_its_old_copies(build, monkeypatch) -> None:
    site = build()
    keeper = site.keeper_of("a")
    site.send()
    backup = site.relays[keeper].disk.back_up()
    assert site.deliver() == [1]

    def fail(*_: object, **__: object) -> None:
        raise DiskFault.FULL.build_sqlite_error()

    site.mesh.kill("a")
    with monkeypatch.context() as patch:
        patch.setattr(KeptQueue, "try_save_state", fail)
        site.start_with(keeper, backup)
        site.mesh.run(5)
    assert site.deliver() == [1]


def test_mail_that_is_taken_over_from_a_relay_whose_clock_was_ahead_is_retried_in_time(build) -> None:
    site = build()
    site.keeper_of("a")
    site.relays["a"].wall_offset_s += 7200
    site.send()
    site.mesh.kill("a")
    assert site.deliver() == [1]
