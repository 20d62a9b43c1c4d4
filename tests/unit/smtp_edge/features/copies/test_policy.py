"""Copies and takeovers obey the policy that a message carries. The relays are simulated, and read a node.toml each."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from gossip.status import MembershipView
from smtp_edge.config.settings import QueueSettings
from smtp_edge.features.copies.feed import Feed
from smtp_edge.simulation import Mesh
from smtp_edge.testing.faults import HostReply

pytestmark = pytest.mark.slow

EU, NO_TRANSIT = 'tags = ["eu"]', "[mesh]\ntransit = false"
EU_ROUTE = 'via = ["out"]\nrequire_tags = ["eu"]'
HOSTS = """
[[smart_host]]
name = "out"
host = "out.example"
tags = ["eu"]
[[smart_host]]
name = "plain"
host = "plain.example"
tls = "none"
[[smart_host]]
name = "safe"
host = "safe.example"
tls = "encrypted"
"""


@pytest.fixture
def build(tmp_path: Path) -> Iterator[Callable[..., Mesh]]:
    """Builds relays from the last lines of `[node]` and of their route, and has five messages wait at `a`."""
    mesh = Mesh(sample_s=0)

    def build(queue: str = "", **relays: tuple[str, str]) -> Mesh:
        for name, (node, route) in relays.items():
            (path := tmp_path / f"{name}.toml").write_text(
                f'[node]\nname = "{name}"\n{node}\n[queue]\ncopies = 2\ncut_through = false\nretry_first_s = 5\n'
                f'retry_max_s = 5\n{queue}\n{HOSTS}[[route]]\nname = "all"\ndomains = ["*"]\n{route}\n'
            )
            with pytest.warns(UserWarning, match="leaves out TLS"):
                mesh.node(path)
        for host in ("out", "safe"):
            mesh.answer(host, HostReply(450))
        mesh.run(10)
        mesh.load("a", 10, since=mesh.now, until=mesh.now + 0.55, even=True)
        return mesh.run(4)

    with mesh:
        yield build


def find_keepers(mesh: Mesh) -> list[str]:
    return [name for name, relay in mesh.relays.items() if relay.read_copies()]


def has_come(mesh: Mesh, name: str) -> bool:
    """Return True if `a` reaches a relay, and knows that it has finished joining. Until then it offers no transit."""
    gossip = mesh.relays["a"].node.gossip
    ready = (node.node_id for node in gossip.snapshot().nodes if not node.info.no_transit)
    return mesh.relays[name].node_id in gossip.standing().heard_at.keys() & ready


def list_problems(mesh: Mesh, name: str) -> str:
    return "; ".join(problem.text for problem in mesh.relays[name].node.problems.current())


@pytest.mark.parametrize("flaw", ["", f"{EU}\n{NO_TRANSIT}"])
def test_a_relay_that_may_carry_the_mail_is_a_better_keeper_than_one_in_another_zone(build, flaw) -> None:
    mesh = build(a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=(f'zone = "far"\n{flaw}', EU_ROUTE))
    assert mesh.relays["a"].node.copies.status().keeper == "b"
    assert "c" not in find_keepers(mesh)


@pytest.mark.parametrize("later_s", [0, 1])
def test_copies_move_at_once_when_a_relay_that_the_route_allows_has_come(build, later_s) -> None:
    mesh = build(a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=("", EU_ROUTE))
    mesh.kill("b")
    owner = mesh.run(60 + later_s).relays["a"].node
    assert owner.copies.status().keeper == "c"
    mesh.restart("b")
    late_s = 0.0
    for _ in range(50):
        mesh.run(0.1)
        if has_come(mesh, "b") and owner.copies.status().keeper != "b":
            late_s += 0.1
    assert owner.copies.status().keeper == "b"
    assert late_s < 0.5


def test_a_relay_that_failed_as_the_keeper_before_its_first_hello_is_not_avoided(build, monkeypatch) -> None:
    """Relays that start together can know of each other before both are listening."""
    mesh = build(a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=("", EU_ROUTE))
    owner, fit = mesh.relays["a"].node, mesh.relays["b"].node_id
    standing = owner.gossip.standing

    def list_unconfirmed() -> MembershipView:
        found = standing()
        return replace(found, heard_at={**found.heard_at, fit: -math.inf})

    with monkeypatch.context() as patch:
        patch.setattr(owner.gossip, "standing", list_unconfirmed)
        mesh.kill("b")
        assert mesh.run_until(lambda: owner.copies.status().keeper == "c", 8)
        mesh.run(3).restart("b")
        mesh.run(3)
    assert mesh.run(3).relays["a"].node.copies.status().keeper == "b"


def test_no_mail_is_accepted_without_a_copy_once_a_relay_that_the_route_allows_has_come(build) -> None:
    mesh = build('copies_missing = "defer"', a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=("", EU_ROUTE))
    for _ in range(3):  # the pause between two moves grows
        mesh.kill("b")
        mesh.run(35.05).restart("b")
        for _ in range(1000):
            if has_come(mesh, "b"):
                break
            mesh.run(0.01)
        accepted = mesh.accepted
        mesh.send("a", "ann@example.org", at=mesh.now)
        assert mesh.run(1).accepted == accepted + 1
        assert len(mesh.relays["b"].read_copies()) == mesh.accepted


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_a_short_absence_of_the_only_relay_that_the_route_allows_costs_no_copy(build, fault) -> None:
    mesh = build(a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=("", EU_ROUTE))
    owner = mesh.relays["a"].node
    if fault == "kill":
        mesh.kill("b")
        mesh.restart("b", at=mesh.now + 8)
    else:
        mesh.freeze("b", 8)
    assert mesh.run_until(lambda: owner.copies.status().keeper == "c", 8)
    for _ in range(100):
        assert len(mesh.run(0.1).relays["b"].read_copies()) == 5
    assert owner.copies.status().keeper == "b"
    mesh.destroy("a")
    mesh.answer("out")
    assert (mesh.run(20).delivered, mesh.doubled) == (5, 0)


def test_old_copies_are_held_if_the_later_keeper_was_not_allowed_to_have_the_mail(build) -> None:
    mesh = build(a=(EU, EU_ROUTE), b=(EU, EU_ROUTE), c=("", EU_ROUTE))
    mesh.kill("b")
    assert mesh.run(10).relays["a"].node.copies.status().keeper == "c"
    mesh.destroy("a")
    mesh.answer("out")
    mesh.run(5).restart("b")
    assert "copies of 5 messages of a are not delivered" in list_problems(mesh.run(40), "b")
    mesh.restart("a")  # with an empty disk
    assert (mesh.run(20).delivered, mesh.held, mesh.lost) == (0, 5, 0)


@pytest.mark.parametrize("route", [EU_ROUTE, 'via = ["out"]\ntransit = false'])
def test_mail_gets_no_copy_at_a_keeper_that_its_policy_excludes(build, route) -> None:
    mesh = build(a=(EU, route), b=("", route))
    assert (mesh.accepted, find_keepers(mesh)) == (5, [])
    assert "5 messages have no second copy" in list_problems(mesh, "a")
    mesh.answer("out")
    assert (mesh.run(20).delivered, list_problems(mesh, "a")) == (5, "")


@pytest.mark.parametrize(("route", "accepted"), [(EU_ROUTE, 0), ('via = ["out"]\ntransit = false', 5)])
def test_mail_that_needs_a_copy_is_refused_unless_it_may_never_have_one(build, route, accepted) -> None:
    assert build('copies_missing = "defer"', a=(EU, route), b=("", route)).accepted == accepted


def test_a_keeper_without_transit_holds_what_it_takes_over(build) -> None:
    mesh = build('copies_takeover = "alone"', a=(EU, EU_ROUTE), b=(f"{EU}\n{NO_TRANSIT}", EU_ROUTE))
    mesh.destroy("a")
    mesh.answer("out")
    assert (mesh.run(20).delivered, mesh.held) == (0, 5)
    assert "5 wait because of the rules that they carry" in list_problems(mesh, "b")
    mesh.release("b")
    assert mesh.run(20).delivered == 5


@pytest.mark.parametrize(("via", "delivered"), [('["plain"]', 0), ('["plain", "safe"]', 5)])
def test_mail_that_is_taken_over_keeps_its_tls_rule(build, via, delivered) -> None:
    strict, lax = 'via = ["safe"]\ntls_min = "encrypted"', f"via = {via}"
    mesh = build(a=("", strict), b=("", lax), c=("", lax))
    mesh.destroy("a")
    mesh.answer("safe")
    mesh.run(30)
    assert (mesh.delivered, mesh.queued, mesh.shares().get("plain", 0)) == (delivered, 5 - delivered, 0)
    assert ("tls_min encrypted" in list_problems(mesh, "b") + list_problems(mesh, "c")) is not bool(delivered)


@pytest.mark.parametrize("cut_through", [True, False])
def test_a_transfer_that_gets_no_copy_is_sent_once_and_without_delay(cut_through: bool) -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer", cut_through=cut_through)) as mesh:
        mesh.host("s1", tags=["eu"], reply_delay_s=0.3, reply_spread=0)
        mesh.relay("a", exits=["s1"], tags=["eu"])
        mesh.relay("b")  # its own mail gets a copy at a, whose mail gets none
        mesh.route("eu", require_tags=["eu"])
        mesh.send("b", "ann@example.org", at=1)
        assert (mesh.run(8).delivered, mesh.doubled, mesh.queued) == (1, 0, 0)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_repeated_transfer_is_not_confirmed_while_it_has_no_copy(monkeypatch, restarts: bool) -> None:
    with Mesh(queue=QueueSettings(copies=2, copies_missing="defer", retry_first_s=1, retry_max_s=1)) as mesh:
        mesh.host("s1", tags=["eu"], replies=[HostReply(450)])
        mesh.relay("a", exits=["s1"], tags=["eu"])
        mesh.relay("b")  # its own mail gets a copy at a, whose mail gets none
        mesh.route("eu", require_tags=["eu"])
        mesh.send("b", "ann@example.org", at=1)
        assert (mesh.run(1.5).accepted, len(mesh.relays["a"].read_queue())) == (1, 1)
        if restarts:  # without a session, a does not know yet which mail its keeper may not have
            mesh.kill("a")
            monkeypatch.setattr(Feed, "_choose", lambda _: None)
            mesh.restart("a")
        assert len(mesh.run(20).relays["b"].read_queue()) == 1
        monkeypatch.undo()
        mesh.answer("s1")
        assert (mesh.run(40).delivered, mesh.doubled, mesh.queued) == (1, 0, 0)


def test_the_messages_without_a_copy_are_counted_for_each_worker(build) -> None:
    mesh = build(a=(f"{EU}\nworkers = 2", EU_ROUTE), b=("", EU_ROUTE))
    counts = {name: len(mesh.relays[name].read_queue()) for name in ("a-1", "a-2")}
    assert all(counts.values())
    (finding,) = mesh.run(10).health()
    assert all(f"on {name}, {count} messages have no second copy" in finding.text for name, count in counts.items())
