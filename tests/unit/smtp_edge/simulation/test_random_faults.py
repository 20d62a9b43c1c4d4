"""The production code keeps the invariants of custody under random faults, and the search notices when it does not."""

import os
import subprocess
import sys

import pytest

from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.sql.writing import insert
from smtp_edge.features.copies.states import TakeoverVerdict
from smtp_edge.simulation import HostReply, InvariantError, Mesh, MeshError
from smtp_edge.simulation.faults.excuses import Ending, Excuse
from smtp_edge.simulation.faults.schedule import FaultKind
from smtp_edge.simulation.search import Experiment, describe_failure
from smtp_edge.simulation.smtp.message import Parcel
from tests.long_form import FULL, for_release
from tests.support.simulation.planted_seeds import FOUND_BY
from tests.support.simulation.random_mesh import (
    COMMAND,
    DENSE,
    DENSE_THEMES,
    TIERS_FROM,
    UNHEALED_FROM,
    plan_experiment,
)

SEEDS = sorted(
    {
        *range(1, 49 if FULL else 13),
        *range(DENSE.start, DENSE.start + (24 if FULL else 0)),
        TIERS_FROM,
        UNHEALED_FROM,
        *(seed for seed, _ in FOUND_BY.values()),
        93707,
    }
)
"""The first twelve seeds have each of `THEMES`. The last one moves a queue of several batches to other relays."""
FURTHER_SEEDS = for_release(
    *range(TIERS_FROM + 1, TIERS_FROM + (16 if FULL else 4)),
    *range(UNHEALED_FROM + 1, UNHEALED_FROM + (16 if FULL else 2)),
)
RARE_FAULTS = {
    "the chosen keeper dies before it accepts the connection": (2948, 4),
    "a restored relay meets its keeper late": (2015, 5),
    "mail is imported before a start with --hold": (2112, 3),
    "mail that a limit holds is taken over": (2304, 6),
    "the only keeper is upgraded": (2204, 9),
    "a backup has mail that came and left between two memos": (2579, 4),
    "a keeper returns just before the wait for it ends": (2383, 5),
    "mail is imported into the queue from which it was taken over": (2448, 9),
    "a keeper takes over long after it has lost a disk": (2640, 9),
    "the replies to two transfers of one message are lost": (2156, 4),
    "a keeper that has asked for a takeover drops its copies before the owner asks it": (20693, 6),
    "a keeper starts and meets the owner before the node that has taken over": (88035, 6),
    "the only witness of a restored relay is a removed worker that has lost its disk": (88348, 4),
    "the keeper is a removed worker that has lost its disk": (57, 4),
    "two machines with unequal workers and with alone die in turn": (223, 3),
    "a keeper loses its disk, and a witness is a removed worker": (1000833, 5),
    "an heir has no way to send mail that has arrived without an event": (88319, 3),
    "two small machines are restored while a large one runs": (110093, 3),
    "a firewall is lifted during a cut": (2310031, 4),
}
"""Cases that few seeds have, each with such a seed and the number of its faults."""
REPEATED_SEEDS = ["1", "2", "3"] if FULL else ["5", "6"]
DIGEST = """
import hashlib, sys
from tests.support.simulation.random_mesh import plan_experiment
for seed in map(int, sys.argv[1:]):
    plan_experiment(seed).run(show=lambda mesh: print(hashlib.sha256(repr(
        (mesh.events, mesh.ledger.by_host, mesh.ledger.arrived, mesh.ledger.attempts, mesh.now)
    ).encode()).hexdigest()))
"""


def build_pair(**arguments: object) -> Mesh:
    """Two relays whose host defers all mail for the first ten seconds."""
    mesh = Mesh(**arguments)  # type: ignore[arg-type]
    mesh.host("s1", greylist_s=10)
    mesh.relay("a", exits=["s1"])
    mesh.relay("b", exits=["s1"])
    mesh.load("a", rate_mps=2, until=3)
    return mesh


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*SEEDS, *FURTHER_SEEDS])
def test_a_random_cluster_keeps_all_invariants(seed: int) -> None:
    experiment = plan_experiment(seed)
    trial = experiment.run()
    assert not trial.broken, describe_failure(seed, experiment.shrink(trial), f"{COMMAND} --seed {seed}")
    assert trial.accepted > 0


@pytest.mark.slow
@pytest.mark.parametrize("case", for_release(*RARE_FAULTS))
def test_rare_faults_keep_all_invariants(case: str) -> None:
    seed, count = RARE_FAULTS[case]
    assert not plan_experiment(seed).run(list(range(1, count + 1))).broken


@pytest.mark.slow
@pytest.mark.release
def test_the_draft_of_a_bounce_is_not_stuck_after_a_power_cut() -> None:
    assert not plan_experiment(98400).run().broken


@pytest.mark.release
def test_a_seed_gives_the_same_run_in_another_process() -> None:
    first, second = (
        subprocess.run(
            [sys.executable, "-c", DIGEST, *REPEATED_SEEDS],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=300,
        ).stdout
        for hash_seed in ("1", "2")
    )
    assert len(set(first.split())) == len(REPEATED_SEEDS)
    assert first == second


def test_the_seeds_have_each_dense_theme() -> None:
    assert {seed % len(DENSE_THEMES) for seed in SEEDS if seed in DENSE} == set(range(len(DENSE_THEMES)))


@pytest.mark.slow
def test_only_the_configuration_excuses_the_loss_of_a_disk() -> None:
    with build_pair() as mesh:
        mesh.destroy("a", at=4)
        excused = mesh.play_faults(1, 6, only=[]).excused
        assert excused.granted == excused.needed == {Excuse.ONE_COPY: mesh.accepted}
        assert "the configuration allows no second copy (the mail on the lost disk)" in str(excused)


@pytest.mark.slow
def test_a_kill_excuses_no_mail_that_has_left_in_time() -> None:
    with build_pair(copies=2, copies_takeover="alone") as mesh:
        mesh.host("quick")
        mesh.relay("c", exits=["quick"])
        mesh.kill("a", at=4)
        assert mesh.play_faults(1, 6, only=[]).excused.may_repeat == 0


@pytest.mark.slow
@pytest.mark.parametrize(("is_taken", "excuses"), [(True, [Excuse.PEER_REPLY]), (False, [])])
def test_the_wait_for_a_peer_begins_with_its_first_lost_reply(is_taken: bool, excuses: list[Excuse]) -> None:
    parcel = Parcel("a-1", "ann@example.org")
    with build_pair(queue=QueueSettings(copies=1, in_doubt_hold_s=2)) as mesh:
        audit = mesh.run(1)._audit
        sender, peer = mesh.relays.values()
        audit.excuses.record_silence("id", peer, [parcel])
        mesh.run(1.5)
        if is_taken:
            audit.excuses.record_doubt(Ending(sender, "id", mesh.now), peer, [parcel], is_lossy=True)
        audit.look()
        assert not audit.excuses.repeats[parcel]
        mesh.run(1)
        audit.look()
        assert list(audit.excuses.repeats[parcel].values()) == excuses


@pytest.mark.slow
def test_a_keeper_without_transit_may_hold_mail_that_it_has_once_passed_on() -> None:
    with Mesh(copies=2, copies_takeover="alone") as mesh:
        mesh.host("s1", greylist_s=60)
        mesh.relay("a", transit=False)
        mesh.relay("b", exits=["s1"])
        mesh.send("a", "ann@example.org", at=1)
        mesh.kill("b", at=5)
        mesh.restart("b", at=13)
        assert mesh.play_faults(1, 15, only=[]).excused.needed[Excuse.NO_WAY] == mesh.held == 1


@pytest.mark.slow
def test_a_move_leaves_mail_whose_tags_exclude_the_target() -> None:
    with Mesh() as mesh:
        mesh.host("s1", greylist_s=5, tags=["eu"])
        mesh.relay("a", exits=["s1"], tags=["eu"])
        mesh.relay("b", exits=["s1"])
        mesh.route("eu", ["example.org"], require_tags=["eu"])
        mesh.route("default")
        mesh.send("a", "ann@example.org", at=0)
        mesh.run(1)
        assert mesh.play_faults(6, 2, kinds=["move"]).taken("a", "b") == 0


@pytest.mark.slow
def test_a_fault_can_give_the_relays_different_tiers_and_shares() -> None:
    with build_pair() as mesh:
        mesh.host("s2")
        mesh.play_faults(6, 2, kinds=["tiers"])
        one, other = ([(it.cost, it.share) for it in relay.node.settings.smart_host] for relay in mesh.relays.values())
        assert one != other


@pytest.mark.slow
def test_the_workers_of_a_machine_lose_their_disk_together() -> None:
    with Mesh() as mesh:
        mesh.host("s1", greylist_s=60)
        mesh.relay("a", exits=["s1"], workers=2)
        mesh.load("a", rate_mps=20, until=1)
        assert all(worker.read_queue() for worker in mesh.run(2).relays.values())
        assert mesh.play_faults(1, 1, kinds=["empty_disk"]).destroyed == mesh.accepted


@pytest.mark.slow
def test_mail_that_is_acknowledged_and_not_stored_is_reported_with_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(insert, "insert_all", lambda *_: None)
    with build_pair(seed=5) as mesh, pytest.raises(InvariantError, match="got 250, and is on no disk") as raised:
        mesh.play_faults(2, 5, kinds=["hold"])
    assert raised.value.__notes__[0].startswith("seed 5, with these faults:\n   1 ")


@pytest.mark.slow
def test_a_failing_schedule_is_shrunk_to_the_fault_that_matters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.core.queue.sql.claim.void_claims", lambda connection, *_: forget_all(connection))
    experiment = Experiment(lambda: build_pair(seed=3), 4, 8, kinds=["kill", "clock_step"])
    failed = experiment.run()
    shrunk = experiment.shrink(failed)
    assert (failed.broken, len(failed.faults)) == ("lost", 4)
    assert [(fault.kind, fault.target) for fault in shrunk.faults] == [(FaultKind.KILL, "a")]
    assert describe_failure(3, shrunk, "run").endswith(f"replay: run --only {shrunk.faults[0].number}")


@pytest.mark.slow
def test_mail_lost_with_a_disk_breaks_the_invariant_if_a_keeper_had_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.features.copies.keeper.decide_takeover", lambda *_, **__: TakeoverVerdict.DROP)
    with build_pair(copies=2, copies_takeover="alone") as mesh:
        mesh.destroy("a", at=4)
        with pytest.raises(InvariantError, match="is on no disk"):
            mesh.play_faults(1, 15, only=[])


def forget_all(connection: object) -> int:
    return int(connection.execute("DELETE FROM delivery").rowcount)  # type: ignore[attr-defined]


@pytest.mark.slow
@pytest.mark.parametrize(("copies", "lost"), [(1, True), (2, False)])
def test_only_a_second_copy_survives_a_lost_disk(copies: int, lost: bool) -> None:
    with build_pair(copies=copies, copies_takeover="alone") as mesh:
        mesh.destroy("a", at=4)
        mesh.run(40)
        assert mesh.accepted > 0
        assert (mesh.lost, mesh.delivered) == ((mesh.accepted, 0) if lost else (0, mesh.accepted))


@pytest.mark.slow
def test_a_frozen_relay_sends_nothing_that_its_keeper_has_taken_over() -> None:
    with build_pair(copies=2, copies_takeover="alone") as mesh:
        mesh.freeze("a", 25, at=4)
        mesh.run(45)
        assert mesh.relays["b"].counters.takeovers == 1
        assert (mesh.delivered, mesh.doubled, mesh.queued) == (mesh.accepted, 0, 0)


@pytest.mark.slow
def test_a_relay_that_is_stopped_for_a_moment_keeps_its_mail() -> None:
    with build_pair(copies=2, copies_takeover="alone") as mesh:
        mesh.stop("a", at=4)
        mesh.restart("a", at=14)
        mesh.run(45)
        assert mesh.relays["b"].counters.takeovers == 0
        assert (mesh.delivered, mesh.doubled) == (mesh.accepted, 0)


@pytest.mark.slow
@pytest.mark.parametrize("active_max", [2000, 4])
def test_new_mail_passes_older_mail_that_waits_for_a_keeper(active_max: int) -> None:
    with Mesh(copies=2, queue=QueueSettings(active_max=active_max, retry_first_s=2, retry_max_s=2)) as mesh:
        mesh.host("s1")
        mesh.relay("a", exits=["s1"])
        mesh.relay("b")
        mesh.answer("s1", HostReply(450))
        for number in range(12):
            mesh.send("a", f"old{number}@example.org", at=0)
        mesh.kill("b", at=3)
        mesh.restart("a", at=3)
        mesh.send("a", "new@example.org", at=20)
        mesh.answer("s1", at=28)
        assert (mesh.run(50).accepted, mesh.delivered) == (13, 1)
        mesh.restart("b", at=50)
        assert (mesh.run(50).delivered, mesh.doubled) == (13, 0)


@pytest.mark.slow
def test_mail_that_stands_still_while_health_is_ok_breaks_an_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.simulation.faults.silence.reports_stuck_mail", lambda _: False)
    with build_pair() as mesh:
        mesh.kill("a", at=4)
        with pytest.raises(InvariantError, match=r"has stood still at a since .* and health is OK"):
            mesh.play_faults(1, 60, only=[])


@pytest.mark.slow
def test_new_mail_must_leave_the_last_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.features.copies.owner.FRESH_COUNT_MAX", 0)
    with build_pair(copies=2) as mesh:
        mesh.relay("c")
        mesh.kill("b", at=4)
        mesh.kill("c", at=4)
        mesh.send("a", "new@example.org", at=20)
        with pytest.raises(InvariantError, match="stranded"):
            mesh.play_faults(1, 60, only=[])


@pytest.mark.slow
def test_a_slow_start_with_the_same_disk_excuses_no_hold() -> None:
    with build_pair(copies=2) as mesh:
        mesh.relay("c")
        mesh.kill("b", at=4)
        mesh.kill("c", at=4)
        mesh.hang_disk("b", at=4)
        mesh.restart("b", at=5)
        mesh.send("a", "new@example.org", at=6)
        mesh.recover("b", at=14)
        mesh.restart("c", at=16)
        mesh.play_faults(1, 20, only=[])
        excused = {parcel.recipient for parcel in mesh._audit.excuses.holds}
        assert excused
        assert "new@example.org" not in excused


def test_an_unknown_kind_of_fault_is_a_mistake() -> None:
    with build_pair() as mesh, pytest.raises(MeshError, match="the kinds are kill, power_cut"):
        mesh.play_faults(kinds=["flood"])


@pytest.mark.slow
def test_faults_without_mail_prove_nothing() -> None:
    with Mesh() as mesh:
        mesh.relay("a")
        with pytest.raises(MeshError, match="declare a load"):
            mesh.play_faults(1, 1, kinds=["kill"])
