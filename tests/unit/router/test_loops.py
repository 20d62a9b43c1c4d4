"""No message goes in circles, whatever the relays believe (`loops.py` walks more graphs from the command line)."""

import pytest

from tests.unit.router.loops import walk_graphs


@pytest.mark.slow
def test_no_relay_is_entered_again_but_for_a_step_back() -> None:
    tally = walk_graphs(graphs=60, seed=1)
    assert tally.faults == []
    assert (tally.revisits, tally.repeats) == (0, 0)
    assert tally.transfers > 200, "they did go somewhere"
    assert tally.steps_back > 20, "and into dead ends"
    assert tally.delivered > tally.walks / 2
