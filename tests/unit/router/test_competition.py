"""A route gives way at a shared host only if the other route's gain is worth its loss."""

import pytest

from router.choice.load.competition import Workload, is_worth_ceding


@pytest.mark.parametrize(
    ("ours", "theirs", "gives_way"),
    [
        pytest.param(Workload(400, 10), Workload(400, 0), True, id="equal batches"),
        pytest.param(Workload(200, 10), Workload(400, 0), True, id="half the size"),
        pytest.param(Workload(1000, 10), Workload(1, 0), True, id="a newsletter beside one message"),
        pytest.param(Workload(60, 1), Workload(700, 0), False, id="a small batch with a slow second host"),
        pytest.param(Workload(500, 10), Workload(20_000, 0), False, id="a small batch with a quick one"),
    ],
)
def test_loss_and_gain_decide_whether_a_batch_gives_way(ours, theirs, gives_way):
    assert is_worth_ceding(ours, theirs, shared_mps=10) is gives_way
