"""The findings of simulated relays: from a real fault, through the facts, to one finding for the cluster."""

from itertools import groupby

import pytest
from msgspec.structs import replace

from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import CallError
from smtp_edge.config.sections.replies import ReplySettings
from smtp_edge.core.dispatch.returned_mail import LOOPING
from smtp_edge.node.node import Node
from smtp_edge.simulation import HostReply, Mesh
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import for_release

pytestmark = pytest.mark.slow

PAUSED = "554 5.7.1 Sending is paused for this account"


def declare(mesh: Mesh, *, with_exit: str = "ab", without: str = "") -> None:
    mesh.host("out")
    for name in with_exit + without:
        mesh.relay(name, exits=["out"] * (name in with_exit))


def send(mesh: Mesh, relay: str, count: int, domain: str = "example.org") -> None:
    for number in range(count):
        mesh.send(relay, [f"r{number}@{domain}"])


def read(mesh: Mesh) -> list[tuple[str, str, int]]:
    return [(finding.key, finding.level.word, finding.waiting) for finding in mesh.health(notes=True)]


@pytest.mark.parametrize("reply", [PAUSED, *for_release("451 4.3.0 Temporary local error, try again later", "451 no")])
def test_a_host_that_takes_no_mail_is_one_critical_finding_until_it_does(mesh: Mesh, reply: str) -> None:
    declare(mesh)
    mesh.answer("out", HostReply(reply, "dot"))
    send(mesh.run(1), "a", 5)
    assert read(mesh.run(100)) == [("exit-refusing:out", "critical", 5)]
    mesh.answer("out")
    assert mesh.run_until(lambda: mesh.delivered == 5, 600)
    assert read(mesh.run(60)) == []


def test_the_only_host_for_large_mail_is_critical_only_while_such_mail_waits(mesh: Mesh) -> None:
    mesh.host("out")
    mesh.host("small", cost=10, size_bytes_max=65536)
    mesh.relay("a", exits=["out", "small"])
    mesh.kill("out")
    send(mesh, "a", 1)
    assert read(mesh.run(10)) == [("exit-down:out", "warning", 0)]
    mesh.load("a", rate_mps=1, since=10, until=12, size_bytes=70000, even=True)
    (finding,) = mesh.run(10).health()
    assert (finding.key, finding.critical, finding.routes) == ("exit-down:out", True, ("default>65536",))


def test_greylisting_causes_a_note_and_no_warning(mesh: Mesh) -> None:
    mesh.host("out", greylist_s=200)
    mesh.relay("a", exits=["out"])
    send(mesh, "a", 5)
    assert read(mesh.run(100)) == [("mail-waits:default", "note", 5)]


def test_a_relay_without_exits_names_the_exit_that_is_down_elsewhere(mesh: Mesh) -> None:
    declare(mesh, with_exit="a", without="b")
    assert read(mesh.run(2)) == []
    mesh.kill("out")
    send(mesh, "b", 2)
    (finding,) = mesh.run(20).health(notes=True)
    assert (finding.key, finding.critical, finding.nodes, finding.waiting) == ("exit-down:out", True, ("a", "b"), 2)


def test_the_reason_comes_from_the_relay_that_has_the_exit_whichever_is_asked_first(mesh: Mesh) -> None:
    mesh.host("out")
    mesh.relay("a")
    mesh.relay("b", exits=["out"])
    mesh.kill("out", at=2)
    send(mesh.run(3), "a", 2)
    (finding,) = mesh.run(20).health()
    assert (finding.text, finding.nodes) == ("out is down at out.test:25: connect: connection refused", ("a", "b"))


def test_a_stop_does_not_give_the_held_mail_of_one_relay_as_that_of_all(mesh: Mesh) -> None:
    declare(mesh)
    mesh.stop_sender("a", "eve@example.org", at=1)
    mesh.run(3).send("b", ["r@example.org"], sender="eve@example.org")
    (finding,) = mesh.run(5).health(notes=True)
    assert finding.text == "stopped: eve@example.org; such mail is held until `smtpmesh sender resume`"


def test_a_host_that_another_relay_still_reaches_is_a_warning(mesh: Mesh) -> None:
    declare(mesh)
    mesh.block("a", "out")
    send(mesh.run(1), "a", 3)
    assert read(mesh.run(40)) == [("link-down:out", "warning", 0)]


def test_two_opposing_pins_are_named(mesh: Mesh) -> None:
    declare(mesh)
    mesh.pin("a", "default", "b", at=1)
    mesh.pin("b", "default", "a", at=1)
    assert read(mesh.run(2)) == [("pinned:default", "note", 0)]
    send(mesh, "a", 2)
    assert read(mesh.run(20)) == [("pinned:default", "critical", 2)]


def test_mail_that_an_mx_host_defers_is_named_with_the_reply(mesh: Mesh) -> None:
    mesh.mx("big", replies=[HostReply("452 4.2.2 Mailbox full")])
    mesh.relay("a")
    mesh.route("out", via=["mx"])
    send(mesh, "a", 1, "big.test")
    (finding,) = mesh.run(60).health(notes=True)
    assert (finding.key, "452 4.2.2 Mailbox full" in finding.text) == ("mail-waits:mx:big.test", True)


def test_mail_that_waits_for_the_limit_of_a_site_is_named_with_the_limit(mesh: Mesh) -> None:
    mesh.mx("big", limits=["2/minute"])
    mesh.relay("a")
    mesh.route("out", via=["mx"])
    send(mesh, "a", 8, "big.test")
    (finding,) = mesh.run(50).health(notes=True)
    assert (finding.key, "the site big: it takes 2/minute" in finding.text) == ("mail-waits:mx:big.test", True)


def test_a_relay_that_has_left_is_missed_only_for_its_mail(mesh: Mesh) -> None:
    mesh.host("out", greylist_s=900)
    for name in "abc":
        mesh.relay(name, exits=["out"])
    send(mesh.run(1), "c", 2)
    mesh.stop("b", at=2)
    assert read(mesh.run(10)) == []
    assert [it.label for it in mesh.relays["a"].engine.dry_runs.row("default", mesh.now).decision.candidates] == [
        "out",
        "c",
    ]
    mesh.stop("c")
    assert read(mesh.run(10)) == [("node-stopped:c", "warning", 0)]


def test_a_relay_that_has_left_with_held_mail_is_missed(mesh: Mesh) -> None:
    mesh.host("out", greylist_s=900)
    for name in "ab":
        mesh.relay(name, exits=["out"])
    send(mesh.run(1), "b", 2)
    mesh.hold("b", at=2)
    mesh.stop("b", at=10)
    assert [it.text for it in mesh.run(20).health()] == ["stopped: b (2 deliveries waited there)"]


def test_a_section_that_differs_is_named_with_the_odd_node(mesh: Mesh) -> None:
    declare(mesh, with_exit="abc")
    relay = mesh.run(1).relays["a"]
    before = relay.settings
    relay.reload(replace(before, reply=(ReplySettings(about="account", text=("says so",)),)))
    (finding,) = mesh.run(3).health(notes=True)
    assert (finding.text, finding.nodes) == (
        "the section reply on a differs from that on the other nodes",
        tuple("abc"),
    )
    relay.reload(before)
    assert read(mesh.run(3)) == []


@pytest.mark.parametrize("fault", ["kill", "drain"])
def test_a_backup_at_a_third_relay_is_used_when_the_relay_with_the_regular_exit_is_away(mesh: Mesh, fault: str) -> None:
    mesh.host("out")
    mesh.host("spare", backup=True)
    mesh.relay("a")
    mesh.relay("b", exits=["spare"])
    mesh.relay("c", exits=["out"])
    getattr(mesh, fault)("c", at=1)
    send(mesh.run(8), "a", 1)
    assert not any(finding.critical for finding in mesh.run(3).health("a"))
    assert mesh.delivered == 1


@pytest.mark.parametrize(
    ("fault", "key", "empty"), [("kill", "node-unreachable:a", "critical"), ("drain", "draining:a", "note")]
)
def test_the_relay_with_the_only_exit_is_named_instead_of_the_routes(
    mesh: Mesh, fault: str, key: str, empty: str
) -> None:
    declare(mesh, with_exit="a", without="b")
    getattr(mesh, fault)("a", at=1)
    assert read(mesh.run(8)) == [(key, empty, 0)]
    send(mesh, "b", 2)
    assert read(mesh.run(3)) == [(key, "critical", 2)]


def test_mail_that_an_operator_holds_is_a_note(mesh: Mesh) -> None:
    mesh.host("out", greylist_s=5)
    mesh.relay("a", exits=["out"])
    send(mesh, "a", 2)
    mesh.hold("a", at=1)
    assert read(mesh.run(5)) == [("mail-held:a", "note", 0)]
    mesh.release("a")
    assert read(mesh.run(5)) == []


def test_a_host_that_defers_all_mail_is_not_said_to_have_a_limit(mesh: Mesh) -> None:
    declare(mesh, with_exit="a")
    mesh.answer("out", HostReply("451 Not now", "dot"))
    mesh.load("a", 0.5, even=True)
    assert {finding.key for _ in range(10) for finding in mesh.run(4).health()} == {"exit-refusing:out"}


def test_a_refusing_backup_stays_a_finding_although_it_answers_probes(mesh: Mesh) -> None:
    mesh.host("out")
    mesh.host("spare", backup=True, replies=[HostReply(PAUSED, "dot")])
    mesh.relay("a", exits=["out", "spare"])
    mesh.kill("out", at=1)
    send(mesh.run(2), "a", 3)
    mesh.restart("out", at=10)
    assert read(mesh.run(200)) == [("exit-refusing:spare", "warning", 0)]


def test_a_relay_that_has_just_started_misses_no_other_until_it_could_have_reached_it(mesh: Mesh) -> None:
    declare(mesh, with_exit="a", without="bc")
    mesh.kill("c", at=1)
    mesh.kill("b", at=2)
    mesh.restart("c", at=20)
    mesh.run(20)
    assert {it.key for _ in range(20) for it in mesh.run(0.25).health("c")} <= {"node-unreachable:b"}


def test_a_dead_relay_stays_a_finding_when_a_frozen_one_returns_that_has_not_noticed_its_death(mesh: Mesh) -> None:
    declare(mesh, with_exit="abc")
    mesh.freeze("c", 20, at=1)
    mesh.silence("a", at=2)
    mesh.run(18)
    seen = [[it.key for it in mesh.run(1).health("b")] for _ in range(20)]
    assert [keys for keys, _ in groupby(seen)] == [["cut-off:b"], ["node-unreachable:a"]]


def test_a_dead_relay_stays_a_finding_when_all_that_knew_it_have_lost_their_disks(mesh: Mesh) -> None:
    declare(mesh)
    mesh.kill("b", at=1)
    mesh.destroy("a", at=2)
    mesh.restart("a", at=3)
    mesh.restart("a", at=10)
    assert mesh.run(20).health("a") == []
    assert [it.key for it in mesh.run(25).health("a")] == ["node-unreachable:10.0.0.2:7925"]
    mesh.restart("b")
    assert read(mesh.run(10)) == []


def test_a_blocked_link_to_the_only_relay_with_an_exit_is_named_before_mail_needs_it(mesh: Mesh) -> None:
    declare(mesh, with_exit="a", without="b")
    mesh.block("b", "a", at=1)
    assert read(mesh.run(31)) == [("link-down:a", "critical", 0)]
    (finding,) = mesh.run(20).health(notes=True)
    assert (finding.key, finding.critical, finding.routes) == ("link-down:a", True, ("default",))
    mesh.heal()
    assert read(mesh.run(15)) == []


def test_an_isolated_relay_has_one_finding_that_counts_its_mail_once(mesh: Mesh) -> None:
    declare(mesh, with_exit="ab", without="c")
    mesh.partition(["c"], ["a", "b"], at=1)
    send(mesh.run(15), "c", 2)
    (finding,) = mesh.run(5).health("c")
    assert (finding.key, finding.critical, finding.waiting) == ("cut-off:c", True, 2)
    assert finding.text == "reaches no other node; unreachable: a; unreachable: b"


@pytest.mark.parametrize(
    ("fault", "name", "key"),
    [("silence", "a", "node-unreachable:a"), ("kill", "a-2", "node-unreachable:a-2"), ("drain", "a", "draining:a")],
)
def test_a_fault_of_a_machine_is_one_finding_for_all_its_workers(mesh: Mesh, fault: str, name: str, key: str) -> None:
    mesh.host("out")
    mesh.relay("a", exits=["out"], workers=2)
    mesh.relay("b", exits=["out"])
    getattr(mesh, fault)(name, at=1)
    assert [finding.key for finding in mesh.run(15).health(notes=True)] == [key]


def test_the_workers_of_an_isolated_machine_are_cut_off_together(mesh: Mesh) -> None:
    declare(mesh)
    mesh.relay("c", exits=["out"], workers=2)
    mesh.partition(["c"], ["a", "b"], at=1)
    assert [(it.key, it.nodes) for it in mesh.run(15).health("c")] == [("cut-off:c", ("c-1", "c-2"))]


def test_a_loop_of_a_strangers_mail_is_a_warning_at_the_relay_whose_smart_host_reports_it(mesh: Mesh) -> None:
    declare(mesh, with_exit="a")
    mesh.answer("out", HostReply(str(LOOPING), "dot"))
    mesh.load("a", 1, until=2, even=True, stranger=True)
    assert read(mesh.run(10)) == [("mail-loop:default", "warning", 0)]
    mesh.answer("out")
    assert mesh.run_until(lambda: mesh.queued == 0, 600)
    assert mesh.health()[0].text.startswith("mail of default has looped in the last 15 minutes: ")


def test_a_blocked_mail_port_is_one_warning_for_all_relays_that_need_it(mesh: Mesh) -> None:
    declare(mesh, with_exit="abc")
    for name in "ab":
        mesh.block(name, "c", at=1)
    assert [(it.key, it.level.word, it.nodes) for it in mesh.run(55).health()] == [
        ("link-down:c", "warning", ("a", "b"))
    ]
    mesh.heal()
    assert read(mesh.run(15)) == []


@pytest.mark.parametrize(("begin", "end"), [("kill", "restart"), ("drain", "undrain")])
def test_the_link_to_a_relay_that_returns_is_not_blamed(mesh: Mesh, begin: str, end: str) -> None:
    declare(mesh, with_exit="a", without="b")
    mesh.load("b", 0.5, until=50)
    getattr(mesh, begin)("a", at=22)
    getattr(mesh, end)("a", at=47)
    assert "link-down" not in {it.cause for _ in range(40) for it in mesh.run(0.25 if mesh.now > 44 else 5).health()}


def test_the_machine_that_a_finding_names_can_be_forgotten_once_all_its_workers_are_gone(mesh: Mesh) -> None:
    answers = list[str]()

    async def forget(node: Node) -> None:
        try:
            answer = await Calls(node).answer("ForgetNode", pb.ForgetNodeRequest(name="a"), lambda: "sue")
            answers.append(answer.forgotten.name)
        except CallError as error:
            answers.append(str(error).partition(":")[0])

    mesh.host("out")
    mesh.relay("a", exits=["out"], workers=2)
    mesh.relay("b", exits=["out"])
    mesh.kill("a-1", at=1)
    mesh.run(15).relays["b"].order(forget)
    assert [it.key for it in mesh.run(1).health("b")] == ["node-unreachable:a-1"]
    mesh.kill("a-2")
    assert [it.key for it in mesh.run(15).health("b")] == ["node-unreachable:a"]
    mesh.relays["b"].order(forget)
    assert (mesh.run(1).health("b"), answers) == ([], ["a-2 is up", "a"])


SPARE_FAULTS = {
    "exit-down": lambda mesh: mesh.kill("spare"),
    "exit-refusing": lambda mesh: mesh.answer("spare", HostReply(PAUSED, "dot")),
    "exit-hangs": lambda mesh: mesh.hang("spare", "rcpt"),
    "host-drained": lambda mesh: mesh.drain("spare"),
}
BOTH = ["out", "spare"]
LAYOUTS = {"alone": {"a": BOTH}, "alike": {"a": BOTH, "b": BOTH}, "apart": {"a": ["out"], "b": ["spare"]}}


def declare_quota(mesh: Mesh, layout: str) -> None:
    mesh.host("out", limits=["10/day"])
    mesh.host("spare", cost=10)
    for name, exits in LAYOUTS[layout].items():
        mesh.relay(name, exits=exits)


def read_stops(mesh: Mesh) -> dict[str, tuple[str, ...]]:
    return {finding.key: finding.routes for finding in mesh.health() if finding.critical and finding.routes}


@pytest.mark.parametrize("layout", ["alone", *for_release("alike", "apart")])
@pytest.mark.parametrize("cause", SPARE_FAULTS)
def test_a_spent_quota_is_no_way_out_when_the_other_host_fails(mesh: Mesh, cause: str, layout: str) -> None:
    declare_quota(mesh, layout)
    SPARE_FAULTS[cause](mesh.run(2))
    send(mesh.run(1), "a", 15)
    stops = read_stops(mesh.run(60))
    assert stops.pop(f"{cause}:spare") == ("default",)
    waits_elsewhere = (cause, layout) == ("exit-hangs", "apart")  # at b, which does not have the host with the quota
    assert stops == ({} if waits_elsewhere else {"quota:out": ("default",)})


def test_a_host_that_has_long_throttled_all_mail_is_no_way_out_either(mesh: Mesh) -> None:
    declare_quota(mesh, "alone")
    mesh.answer("out", HostReply("454 Throttling failure: Maximum sending rate exceeded.", "dot"))
    mesh.kill("spare")
    send(mesh.run(1), "a", 1)
    assert read_stops(mesh.run(130)).keys() == {"exit-down:spare", "quota:out"}


def test_the_reserve_of_a_quota_is_a_way_out_for_high_priority(mesh: Mesh) -> None:
    declare_quota(mesh, "alone")
    mesh.route("codes", via=BOTH, domains=["codes.example"], priority="high")
    mesh.route("default", via=BOTH)
    mesh.kill("spare")
    send(mesh.run(1), "a", 12)
    assert read_stops(mesh.run(15))["quota:out"] == ("default",)
    send(mesh, "a", 1, "codes.example")
    assert read_stops(mesh.run(15))["quota:out"] == ("codes", "default")


def test_a_spent_quota_is_a_warning_until_the_node_with_the_other_host_dies(mesh: Mesh) -> None:
    declare_quota(mesh, "apart")
    send(mesh.run(2), "a", 15)
    assert read(mesh.run(20)) == [("quota:out", "warning", 0)]
    mesh.kill("b")
    assert read_stops(mesh.run(15)).keys() == {"node-unreachable:b", "quota:out"}


def test_a_backlog_at_the_quota_of_the_only_host_is_a_warning(mesh: Mesh) -> None:
    mesh.host("out", limits=["10/day"])
    for name in "ab":
        mesh.relay(name, exits=["out"])
    send(mesh.run(2), "a", 15)
    assert read(mesh.run(60)) == [("quota:out", "warning", 0), ("mail-waits:default", "note", 5)]
    mesh.kill("b")
    assert read_stops(mesh.run(15)) == {}


def test_a_dead_node_is_not_blamed_for_mail_whose_host_is_down(mesh: Mesh) -> None:
    declare(mesh)
    mesh.run(2).kill("b")
    mesh.kill("out")
    send(mesh, "a", 2)
    assert read_stops(mesh.run(20)) == {"exit-down:out": ("default",)}


def test_a_wrong_clock_is_named_until_it_is_right(mesh):
    mesh.host("ses")
    for name in "abc":
        mesh.relay(name, exits=["ses"])
    member = mesh.run(5).relays["c"]._environment.clock.world.by_id[mesh.relays["c"].node_id]
    member.wall_offset_s = 7200
    (finding,) = mesh.run(3).health()
    assert (finding.key, set(finding.nodes)) == ("clocks-differ:c", {"a", "b", "c"})
    member.wall_offset_s = 0
    assert not mesh.run(3).health()
