"""`bench scorecard` reports the changes that three seeds can show, and accepts only the losses that are listed."""

import msgspec
import pytest

from tests.bench.lab.rule_removals import REMOVALS
from tests.bench.lab.scorecard_changes import Loss, find_change, find_reason, parse_losses
from tests.bench.lab.scorecard_rows import list_rows


def test_the_scenario_of_each_rule_is_a_row():
    assert {removal.scenario.__name__ for removal in REMOVALS.values()} <= list_rows().keys()


@pytest.mark.parametrize(
    ("figure", "old", "new", "change"),
    [
        ("mean delay", [6.0, 6.2, 5.9], [26.0, 25.0, 27.0], "worse"),
        ("mean delay", [26.0, 25.0, 27.0], [6.0, 6.2, 5.9], "better"),
        ("mean delay", [6.0, 6.2, 5.9], [6.0, 6.2, 5.9], ""),
        ("mean delay", [5.7, 5.7, 30.2], [25.9, 17.9, 30.2], "worse"),  # one seed has always been bad
        ("mean delay", [5.7, 5.7, 30.2], [25.9, 25.0, 6.0], ""),  # one seed has become better
        ("mean delay", [2.0, 6.0, 9.0], [8.0, 12.0, 15.0], ""),  # the seeds differ as much as the trees
        ("mean delay", [0.1, 0.1, 0.1], [0.3, 0.3, 0.3], ""),  # nobody notices it
        ("throughput", [10.0, 10.1, 10.2], [8.0, 8.1, 8.2], "worse"),
        ("throughput", [10.0, 10.0, 10.0], [9.9, 9.9, 9.9], ""),
        ("bounces", [0, 0, 0], [1, 1, 1], "worse"),
        ("seconds not OK", [0, 0, 0], [600, 600, 600], "worse"),
    ],
)
def test_a_figure_has_changed_only_beyond_the_spread_of_its_seeds(figure, old, new, change):
    assert find_change(figure, old, new) == change


@pytest.mark.parametrize(
    ("release", "row", "values", "reason"),
    [
        ("0.9.0", "wide", [20, 25, 40], "It costs less."),
        ("0.4.0", "wide", [20, 25, 40], "It costs less."),
        ("0.10.0", "wide", [20, 25, 40], ""),  # that release has had the loss, so this is another one
        ("0.9.0", "wide", [20, 31, 40], ""),
        ("0.9.0", "narrow", [20, 25, 40], ""),
    ],
)
def test_a_listed_loss_excuses_only_its_own_figure_up_to_its_size(release, row, values, reason):
    losses = [Loss("0.9.0", "wide", "mean delay", worst=30, reason="It costs less.")]
    assert find_reason(losses, release, row, "mean delay", values) == reason


LISTED = """loss = [{release = "0.5.0", row = "wide", figure = "mean delay", worst = 30, reason = "It costs less."}]"""


@pytest.mark.parametrize(
    ("right", "wrong"),
    [("0.5.0", "5.0"), ("0.5.0", "5.0.0"), ("0.5.0", "v0.5.0"), ("wide", "wid"), ("delay", "dely"), ("worst", "wrost")],
)
def test_a_mistake_in_a_listed_loss_is_refused(right, wrong):
    assert len(parse_losses(LISTED, ["wide"], "0.5.0")) == 1
    with pytest.raises((ValueError, msgspec.DecodeError)):
        parse_losses(LISTED.replace(right, wrong), ["wide"], "0.5.0")
