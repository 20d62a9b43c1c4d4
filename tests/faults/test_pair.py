"""kill -9 at system calls of a relay that sends to a peer, and of the peer: between the two nothing is lost or doubled.

A few of every kind here; each one with `SMTPMESH_E2E_FULL=1`.
"""

from pathlib import Path

import pytest

from tests.faults.fork_server import ForkServer
from tests.faults.pair import Role, SharedFiles, dry_run_pair, kill_one
from tests.faults.strace import Point, choose, find_points
from tests.faults.trial import FILES, NETWORK, Scenario, Trial, run_trials
from tests.long_form import FULL, for_release

pytestmark = pytest.mark.peer("strace")
CHOSEN = {FILES: 3, NETWORK: 2}


@pytest.mark.parametrize("victim", Role, ids=lambda value: value.name)
@pytest.mark.parametrize("scenario", [NETWORK, *for_release(FILES)], ids=lambda value: value.name)
async def test_a_relay_that_is_killed_doubles_nothing_at_its_peer(
    fork_server: ForkServer, tmp_path: Path, scenario: Scenario, victim: Role
) -> None:
    shared = SharedFiles(tmp_path)
    await shared.make(fork_server)
    points = find_points(await dry_run_pair(fork_server, tmp_path / "dry", shared, scenario, victim))
    chosen = list(points) if FULL else choose(points, CHOSEN[scenario])

    async def inject(fork_server: ForkServer, folder: Path, scenario: Scenario, point: Point) -> Trial:
        return await kill_one(fork_server, folder, shared, scenario, victim, point)

    trials = await run_trials(fork_server, tmp_path, scenario, chosen, inject)
    assert [f"{trial.point}: {fault}" for trial in trials for fault in trial.faults] == []
    assert sum(trial.hit for trial in trials) >= len(trials) * 0.9 - 1
