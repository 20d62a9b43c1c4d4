"""The short form of `bench database_failover`. It runs in a process of its own, which enters a network namespace."""

import subprocess
import sys

import pytest

from tests.long_form import FULL, for_release
from tests.support.processes.namespaces import unavailable

pytestmark = [pytest.mark.peer("initdb"), pytest.mark.peer("ip")]
SHORT = "--failovers 1 --primary kill --standby lagging --former writable --relays kill"


@pytest.mark.parametrize("mode", ["", *for_release("--asynchronous")], ids=["synchronous", "asynchronous"])
def test_a_failover_leaves_no_mail_lost_stuck_or_doubled(mode: str) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    words = (
        f"-m tests.bench.fault_trials.database_failover --seed 1 {mode} {'--failovers 5' if FULL else SHORT}".split()
    )
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
