"""A client that follows the events knows the routing table, and the outage log has each fault after a restart."""

import random

import pytest

from router.decision import HopState
from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.responses.convert import convert_event
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.long_form import FULL
from tests.support.simulation.mirror import Mirror, read_states
from tests.unit.smtp_edge.simulation.outage_records import PAUSED, ask

FAULTS = {
    "down": ("failure", lambda mesh: mesh.kill("main")),
    "refusing": ("failure", lambda mesh: mesh.answer("main", PAUSED)),
    "hanging": ("failure", lambda mesh: mesh.hang("main")),
    "set-aside": ("failure", lambda mesh: mesh.swallow("main")),
    "draining": ("drain", lambda mesh: mesh.drain("main")),
    "out-of-quota": ("quota", lambda mesh: mesh.load("a", 10, until=mesh.now + 8)),
}


def listen(mesh, take, **fields):
    subscription = ask(mesh, "WatchEvents", pb.WatchEventsRequest(**fields))

    async def read():
        async for event in subscription:
            take(convert_event(event))

    mesh.relays["a"].process.spawn(read())


def follow(mesh):
    table = ask(mesh, "GetRoutes", pb.GetRoutesRequest())
    mirror = Mirror(table)
    listen(mesh, mirror.apply, kinds=["next-hop"], after=table.position)
    return mirror


def declare(mesh, relays="a", **main):
    mesh.host("main", **main)
    mesh.host("spare", cost=10)
    for name in relays:
        mesh.relay(name, ["main", "spare"])
    mesh.load("a", 1, even=True)


@pytest.mark.slow
@pytest.mark.parametrize("state", [state.value for state in HopState if not state.takes_mail])
def test_each_state_without_mail_is_an_event_and_an_outage_that_outlasts_a_crash(mesh, state):
    kind, play = FAULTS[state]
    declare(mesh, limits=["60/day"] if kind == "quota" else [])
    if state == "set-aside":
        mesh.canary(interval_s=3, timeout_s=5)
    mirror = follow(mesh.run(10))
    play(mesh)
    mesh.run(45)
    assert mirror.states["default", "host:main"] == mirror.states["", "host:main"] == state
    assert all(change.reason for change in mirror.changes if change.after == state)
    mesh.kill("a")
    mesh.restart("a", at=mesh.now + 1)
    mesh.run(3)
    (outage,) = ask(mesh, "ListOutages", pb.ListOutagesRequest()).outages
    assert (outage.subject, outage.kind, outage.faults[0].state) == ("host:main", kind, state)
    assert outage.meanwhile[0].provider == "spare"
    recalled = []
    listen(mesh, recalled.append, kinds=["outage"], recent=9)
    mesh.run(1)
    assert [event.text.split()[:2] for event in recalled] == [["provider", "main"]]


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12 if FULL else 1))
def test_a_client_of_the_stream_has_the_states_of_the_table_under_random_faults(mesh, seed):
    rng = random.Random(seed)
    declare(mesh, "ab")
    mesh.route("partners", domains=["partner.example"], via=["main"])
    mesh.load("a", 0.5, domain="partner.example", even=True)
    mesh.route("default", via=["main", "spare"])
    mirror = follow(mesh.run(2))
    pairs = [(mesh.kill, mesh.restart), (mesh.drain, mesh.undrain)]
    of_host = [*pairs, (lambda name: mesh.answer(name, PAUSED), mesh.answer)]
    choices = {"main": [*of_host, (mesh.hang, mesh.recover)], "spare": pairs, "b": [*pairs, (mesh.stop, mesh.restart)]}
    cures = {}
    for _ in range(25):
        name = rng.choice(list(choices))
        if name in cures:
            cures.pop(name)(name)
        else:
            play, cures[name] = rng.choice(choices[name])
            play(name)
        mesh.run(rng.uniform(6, 15))
        assert read_states(ask(mesh, "GetRoutes", pb.GetRoutesRequest())) == mirror.states
    assert len(mirror.changes) > 10


@pytest.mark.slow
def test_the_true_end_of_a_hang_lies_in_the_time_that_is_stored_as_untested(mesh):
    declare(mesh)
    mesh.run(10).hang("main")
    mesh.recover("main", at=80)
    (outage,) = ask(mesh.run(140), "ListOutages", pb.ListOutagesRequest()).outages
    assert outage.ended
    assert 30 < outage.out_s - outage.untested_s < 70 < outage.out_s


@pytest.mark.slow
def test_a_client_gets_the_events_since_its_table_or_is_told_that_they_are_lost(mesh):
    declare(mesh)
    table = ask(mesh.run(3), "GetRoutes", pb.GetRoutesRequest())
    mesh.drain("main")
    mirror = Mirror(table)
    listen(mesh.run(1), mirror.apply, kinds=["next-hop"], after=table.position)
    mesh.run(1)
    assert [(change.hop, change.before, change.after) for change in mirror.changes] == [("host:main", "up", "draining")]
    mesh.kill("a")
    mesh.restart("a", at=mesh.now + 1)
    with pytest.raises(CallError, match="events were missed") as caught:
        listen(mesh.run(3), mirror.apply, after=table.position)
    assert caught.value.code == "OUT_OF_RANGE"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cure", "kind"),
    [("kill", "restart", "failure"), ("stop", "restart", "stop"), ("drain", "undrain", "drain")],
)
def test_the_absence_of_a_node_is_one_sighting_with_its_length(mesh, fault, cure, kind):
    declare(mesh, "ab")
    getattr(mesh, fault)("b", at=5)
    getattr(mesh, cure)("b", at=45)
    outage_log = ask(mesh.run(70), "ListSightings", pb.ListSightingsRequest(until_unix_s=1e10))
    (seen,) = [item for item in outage_log.sightings if item.kind != "watched"]
    assert (seen.subject, seen.kind, seen.ended) == ("node:b", kind, True)
    assert seen.until_unix_s - seen.since_unix_s == pytest.approx(40, abs=5)


def list_reasons(mesh, *relays):
    """Return the reasons that some relays have stored for the outages of the host `main`."""
    outage_logs = [ask(mesh, "ListSightings", pb.ListSightingsRequest(until_unix_s=1e10), relay) for relay in relays]
    sightings = [item for outage_log in outage_logs for item in outage_log.sightings if item.subject == "host:main"]
    return {fault.reason for item in sightings for fault in item.faults if fault.reason}


@pytest.mark.slow
def test_workers_store_the_cause_of_an_outage_and_not_who_has_told_them(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"], workers=2)
    mesh.kill("main", at=10)
    mesh.send("a-1", "ann@example.org", at=11)
    (reason,) = list_reasons(mesh.run(20), "a-1", "a-2")
    assert "refused" in reason


def test_a_drain_names_who_has_ordered_it(mesh):
    declare(mesh)
    mesh.drain("main", at=1)
    (reason,) = list_reasons(mesh.run(5), "a")
    assert reason.startswith("ordered by ")


@pytest.mark.slow
def test_a_quota_that_is_kept_for_absent_nodes_is_not_called_used_up(mesh):
    mesh.host("main", limits=["60/day"])
    mesh.relay("a", ["main"])
    mesh.relay("b", ["main"])
    mesh.stop("a", at=8)
    mesh.kill("b", at=12)
    mesh.restart("a", at=14)
    assert list_reasons(mesh.run(20), "a") == {"the rest of its quota of 60/day is set aside for absent nodes"}


@pytest.mark.slow
def test_only_mail_that_may_have_waited_for_an_outage_counts_afterwards(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"])
    mesh.drain("main", at=2)
    mesh.send("a", "waits@example.org", at=5)
    mesh.delay_replies("main", 4, at=10)
    mesh.undrain("main", at=20)
    mesh.send("a", "later@example.org", at=70)
    (outage,) = ask(mesh.run(100), "ListOutages", pb.ListOutagesRequest()).outages
    assert mesh.delivered == 2
    assert [item.recipients for item in outage.afterwards] == [1]


@pytest.mark.slow
def test_a_drain_does_not_turn_the_report_of_another_worker_into_an_old_outage(mesh):
    mesh.host("main")
    mesh.relay("a", ["main"], workers=2)
    mesh.silence("main", at=10)
    mesh.send("a-1", "ann@example.org", at=11)
    mesh.drain("main", at=40)
    mesh.undrain("main", at=44)
    mesh.run(50)
    for worker in ("a-1", "a-2"):
        outage_log = ask(mesh, "ListSightings", pb.ListSightingsRequest(until_unix_s=1e10), worker)
        failures = [item for item in outage_log.sightings if item.kind == "failure"]
        assert all(item.until_unix_s - item.since_unix_s <= 40 for item in failures)
    assert "reports it down" not in str(list_reasons(mesh, "a-1", "a-2"))
