"""The findings agree with the faults that were played."""

import pytest

from tests.long_form import for_release
from tests.support.simulation.lasting_faults import Fault, Kind, Plan, draw_plan
from tests.support.simulation.planted_seeds import JUDGE_FOUND_BY
from tests.support.simulation.truth import check, describe

PLANTED_SEEDS = sorted({seed for seed, _ in JUDGE_FOUND_BY.values()})
SEEDS = {
    5: "a blocked takeover",
    73: "a host that is killed during a transaction",
    83: "a refusal that no mail of its route tests again",
    91: "a frozen relay that returns and vouches for a dead one",
    97: "a relay that starts after an orderly stop",
    7016: "a look in the millisecond after a commit",
    7039: "mail that was taken over and is still on the disk of the stopped relay",
    7061: "a blocked link that carries no mail",
    7098: "a relay that is isolated after it has left",
    7245: "a link that is blocked while the host behind it is drained",
    7305: "a hold that the keeper of the copies does not confirm",
    7514: "a host that dies while it is idle, because the only sender is stopped",
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*PLANTED_SEEDS, *for_release(*SEEDS)], ids=SEEDS.get)
def test_the_findings_are_true(seed: int) -> None:
    verdict = check(draw_plan(seed))
    assert not verdict.broken, describe(verdict)


@pytest.mark.slow
def test_a_route_whose_only_message_is_refused_with_the_account_has_no_way_out() -> None:
    """The frozen relay has the clients of `default`, so one refusal is all that `b` gets, and it holds no exit."""
    paused = ("554 5.7.1 Sending is paused for this account", "dot")
    plan = Plan(
        seed=7406,
        exits={"a": [], "b": ["one"], "c": ["one"]},
        routes={"special": ["one"], "default": ["one"]},
        backups=(),
        copies=1,
        entries={"special": ["c", "a", "b"], "default": ["a", "b", "c"]},
        faults=[Fault(Kind.ACCOUNT_REFUSED, 12, 88, hop="one", reply=paused), Fault(Kind.FREEZE, 14, 84, relay="a")],
    )
    verdict = check(plan)
    assert not verdict.broken, describe(verdict)
