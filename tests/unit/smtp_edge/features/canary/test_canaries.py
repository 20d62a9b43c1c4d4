"""Whole relays in virtual time set aside a smart host that swallows mail, and no other."""

import pytest
from msgspec.structs import replace

from router.decision import RouteQuery
from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.simulation import HostReply, read_mesh
from tests.long_form import FULL, for_release

pytestmark = pytest.mark.slow

NOTICED_S = 20
"""An interval and two timeouts, with time for the witnesses and for gossip."""


def build(mesh, layout=None, *, mx=(), workers=1, **keys_of_a):
    mesh.host("a", **keys_of_a)
    mesh.host("b", reply_delay_s=0.2)
    for name, exits in (layout or dict.fromkeys(("r1", "r2", "r3"), ("a", "b"))).items():
        mesh.relay(name, exits, workers=workers)
    mesh.canary(interval_s=3, timeout_s=5, mx=mx)


def list_aside(mesh):
    return {hop.name for relay in mesh.relays.values() if relay.alive for hop in relay.engine.views.set_aside}


def list_causes(mesh, relay=""):
    return [
        (it.cause, it.subject, it.level) for it in mesh.health(relay) if it.cause.startswith(("canary", "exit-set"))
    ]


def run_without_verdict(mesh, seconds):
    for _ in range(seconds):
        assert list_aside(mesh.run(1)) == set()


def find_sender(mesh):
    return min(mesh.relays.values(), key=lambda relay: relay.node_id).name


@pytest.mark.parametrize(
    "layout", [None, *for_release({"r1": [], "r2": ["a"], "r3": ["b"]})], ids=["everywhere", "apart"]
)
def test_a_swallowing_host_gets_only_canaries_until_they_arrive_again(mesh, layout):
    build(mesh, layout, share=0.3)
    mesh.load("r1", 4)
    mesh.swallow("a", at=10)
    mesh.run(10 + NOTICED_S)
    swallowed = mesh.swallowed
    mesh.run(15)
    (finding,) = mesh.health("r1")
    taken = int(finding.text.partition("at least ")[2].split()[0])
    assert mesh.swallowed == swallowed <= taken <= swallowed + 20
    assert (finding.cause, finding.subject, finding.level) == ("exit-set-aside", "a", 1)
    assert "smtpmesh find --via a " in finding.advice
    mesh.swallow("a", share=0)
    mesh.run(15)
    assert mesh.ledger.count_of("a", mesh.now - 5) >= 3
    assert mesh.health() == []
    assert [it.cause for it in mesh.health(notes=True)] == ["canary-outage"]
    assert (mesh.lost, mesh.bounced) == (0, 0)


def test_without_canaries_a_swallowing_host_keeps_its_mail_unnoticed(mesh):
    mesh.host("a")
    mesh.host("b", cost=10)
    mesh.relay("r1", ["a", "b"])
    mesh.load("r1", 1, even=True)
    mesh.swallow("a")
    mesh.run(3 * NOTICED_S)
    assert mesh.swallowed == mesh.accepted > 50
    assert mesh.health(notes=True) == []


def test_the_cluster_sends_one_canary_for_each_host_also_with_workers_and_to_a_backup(mesh):
    build(mesh, {"r1": ["a", "b"], "r2": ["a", "b"]}, workers=4, backup=True)
    mesh.run(36)
    assert {host: len(times) in (11, 12) for host, times in mesh.ledger.canaries.items()} == {
        "a": True,
        "b": True,
    }
    assert mesh.health(notes=True) == []


def test_mail_waits_rather_than_take_a_host_that_is_set_aside_even_after_all_relays_restart(mesh):
    build(mesh)
    mesh.swallow("a", at=6)
    mesh.run(6 + NOTICED_S)
    mesh.kill("b")
    mesh.load("r1", 2, until=mesh.now + 20)
    for name in mesh.relays:
        mesh.kill(name, at=mesh.now + 5)
        mesh.restart(name, at=mesh.now + 6)
    mesh.run(30)
    assert (mesh.delivered, mesh.bounced, mesh.queued) == (0, 0, mesh.accepted)
    assert list_causes(mesh) == [("exit-set-aside", "a", 2)]
    relay = mesh.relays["r1"]
    decision = relay.engine.dry_runs.decide(RouteQuery("default"), relay.now())
    assert "set aside" in next(it.reason for it in decision.candidates if it.hop.name == "a")
    assert [hop.name for tier in decision.tiers for hop in tier.exits] == ["b"]
    mesh.swallow("a", share=0)
    assert mesh.run_until(lambda: mesh.delivered == mesh.accepted > 0, 10)


def test_an_operator_at_one_relay_brings_a_host_back_everywhere(mesh):
    build(mesh)
    mesh.swallow("a", at=6)
    mesh.run(6 + NOTICED_S)
    assert mesh.relays["r2"].node.canaries.release("a", "ann")
    mesh.run(3)
    assert list_aside(mesh) == set()
    mesh.run(NOTICED_S)
    assert list_aside(mesh) == {"a"}


def test_another_relay_goes_on_when_the_sender_is_killed(mesh):
    build(mesh)
    mesh.run(10)
    sender = find_sender(mesh)
    mesh.kill(sender)
    run_without_verdict(mesh, 6)
    assert max(mesh.ledger.canaries["a"]) > 10.5
    mesh.swallow("a")
    run_without_verdict(mesh, NOTICED_S)
    (finding,) = (it for it in mesh.health() if it.cause == "canary-missing")
    assert finding.text.endswith(f"unreachable nodes may be receiving them: {sender}")
    mesh.restart(sender)
    mesh.run(NOTICED_S)
    assert list_aside(mesh) == {"a"}


@pytest.mark.parametrize("alone", ["r1", "r2", "r3"] if FULL else ["r1"])
@pytest.mark.parametrize("mx", [(), ("r1",)], ids=["any", "r1"])
def test_a_partition_sets_no_host_aside(mesh, alone, mx):
    build(mesh, mx=mx)
    mesh.partition([alone], sorted({"r1", "r2", "r3"} - {alone}), at=20)
    mesh.heal(at=70)
    run_without_verdict(mesh, 90)
    assert list_causes(mesh) == []


def test_routing_stays_and_health_warns_when_no_canary_arrives(mesh):
    build(mesh, mx=["r3"])
    mesh.kill("r3", at=10)
    run_without_verdict(mesh, 40)
    assert list_causes(mesh, "r1") == list_causes(mesh, "r2") == [("canary-missing", "canary", 1)]
    (finding,) = (it for it in mesh.health("r1") if it.cause == "canary-missing")
    assert finding.advice.count("smtpmesh find --via") == 2


@pytest.mark.parametrize("refuses", [False, True])
def test_a_host_that_has_never_delivered_is_named_and_after_three_canaries_warned_of(mesh, refuses):
    build(mesh)
    mesh.answer("a", HostReply(550, recipient="canary@*")) if refuses else mesh.swallow("a")
    run_without_verdict(mesh, 10)
    assert [(it.cause, it.subject, it.level) for it in mesh.health(notes=True)] == [("canary-unproven", "a", 0)]
    run_without_verdict(mesh, 20)
    (finding,) = mesh.health(notes=True)
    assert (finding.cause, finding.subject, finding.level) == ("canary-missing", "a", 1)
    assert "canary = false" in finding.advice


def test_a_host_that_keeps_refusing_canaries_is_reported_and_keeps_its_mail(mesh):
    build(mesh, {"r1": ["a", "b"]})
    mesh.answer("a", HostReply(550, recipient="canary@*"), at=5)
    assert list_causes(mesh.run(8)) == []
    mesh.load("r1", 2)
    run_without_verdict(mesh, 25)
    assert [(it.cause, it.subject) for it in mesh.health()] == [("canary-missing", "a")]
    assert (mesh.bounced, mesh.ledger.count_of("a", mesh.now - 5) > 0) == (0, True)


def test_a_second_outage_does_not_hide_the_first(mesh):
    build(mesh, {"r1": ["a", "b"]})
    for at, share in ((6, 1), (26, 0), (36, 1)):
        mesh.swallow("a", share=share, at=at)
    (note,) = mesh.run(35).health(notes=True)
    assert [it.advice == note.advice for it in mesh.run(NOTICED_S).health(notes=True)] == [False, True]


def test_a_host_that_is_left_out_for_a_while_is_used_and_then_set_aside_as_before(mesh):
    build(mesh, {"r1": ["a", "b"]})
    mesh.swallow("a", at=6)
    relay = mesh.run(6 + NOTICED_S).relays["r1"]
    settings = relay.settings
    relay.reload(replace(settings, smart_host=tuple(replace(it, canary=it.name != "a") for it in settings.smart_host)))
    assert list_aside(mesh.run(3)) == set()
    relay.reload(settings)
    assert list_aside(mesh.run(1)) == {"a"}


def test_the_finding_names_a_node_without_canaries(mesh):
    build(mesh)
    relay = mesh.run(1).relays["r3"]
    relay.reload(replace(relay.settings, canary=CanarySettings()))
    mesh._canary_mx = ("r1",)
    mesh.swallow("a", at=8)
    (finding,) = (it for it in mesh.run(8 + NOTICED_S).health("r1") if it.cause == "exit-set-aside")
    assert finding.text.endswith("until you drain it: r3")


def test_returning_canaries_count_towards_no_limit_on_senders(mesh):
    build(mesh, {"r1": ["a", "b"]})
    mesh.sender_limit("1/hour", by="sender", action="refuse")
    assert mesh.run(15).health(notes=True) == []
    assert not mesh.relays["r1"].node.counters.above_limit


def test_a_late_host_returns_with_a_warning(mesh):
    build(mesh)
    mesh.deliver_late("a", 25, at=6)
    mesh.run(70)
    assert (list_aside(mesh), list_causes(mesh)) == (set(), [("canary-late", "a", 1)])


def test_canaries_get_their_turn_in_a_burst_and_count_towards_limits(mesh):
    build(mesh, {"r1": ["a", "b"]}, limits=["2/second", "100000/day"], connections_max=1)
    mesh.route("default", via=["a"])
    mesh.load("r1", 50, until=2)
    mesh.run(25)
    (quota,) = mesh.relays["r1"].engine.limits.limiters[next(iter(mesh.relays["r1"].engine.limits.limiters))].quotas
    assert mesh.queued > 0
    assert len(mesh.ledger.canaries["a"]) >= 2
    assert quota.used == mesh.delivered + len(mesh.ledger.canaries["a"])
    assert mesh._topology.hosts["a"].throttled == 0


def test_files_describe_canaries_and_both_faults(tmp_path):
    hosts = '[[host]]\nname = "a"\n[[host]]\nname = "b"\n[[relay]]\nname = "r"\nexits = ["a", "b"]\n'
    (tmp_path / "mesh.toml").write_text(
        f'{hosts}[[load]]\nrelay = "r"\nrate_mps = 5\n[canary]\ninterval_s = 2\ntimeout_s = 4'
    )
    events = '[[event]]\nat = 5\ndo = "swallow"\nwhat = "a"\n[[event]]\nat = 5\ndo = "deliver_late"\nwhat = "b"\n'
    (tmp_path / "events.toml").write_text(f"{events}delay_s = 1")
    with read_mesh(tmp_path / "mesh.toml", tmp_path / "events.toml") as mesh:
        mesh.run(25)
        assert list_aside(mesh) == {"a"}
        assert 0 < mesh.swallowed < mesh.late
        assert 1 < mesh.delay_s(50, 20, 24) < 1.5


def test_the_first_warning_already_counts_the_mail_that_may_be_lost(mesh):
    build(mesh, {"r1": ["a", "b"]})
    mesh.load("r1", 2)
    mesh.swallow("a", at=10)
    while not list_aside(mesh.run(0.05)):
        assert mesh.now < 10 + NOTICED_S
    (finding,) = mesh.health("r1")
    assert int(finding.text.partition("at least ")[2].split()[0]) >= mesh.swallowed > 0
