"""A route gives way at a shared host only if the other route's gain is worth its loss."""

import pytest

from router.choice.competition import Batch, is_worth_giving_way


@pytest.mark.parametrize(
    ("ours", "theirs", "gives_way"),
    [
        pytest.param(Batch(400, 10), Batch(400, 0), True, id="equal batches"),
        pytest.param(Batch(200, 10), Batch(400, 0), True, id="half the size"),
        pytest.param(Batch(1000, 10), Batch(1, 0), True, id="a newsletter beside one message"),
        pytest.param(Batch(60, 1), Batch(700, 0), False, id="a small batch with a slow second host"),
        pytest.param(Batch(500, 10), Batch(20_000, 0), False, id="a small batch with a quick one"),
    ],
)
def test_loss_and_gain_decide_whether_a_batch_gives_way(ours, theirs, gives_way):
    assert is_worth_giving_way(ours, theirs, shared_mps=10) is gives_way
