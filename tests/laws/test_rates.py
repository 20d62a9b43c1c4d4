"""The judge notices a backlog that leaves a rate unused."""

from types import SimpleNamespace

import pytest

from smtp_edge.simulation.ledger import Ledger
from tests.laws.playing import Run
from tests.laws.rates import list_unused_rates
from tests.laws.setups import Habit, Provider, Setup, Stream

SET = Provider("main", rate="30/minute")
HIDDEN = Provider("main", habits=(Habit.RATE_BY_MINUTE,))


@pytest.mark.parametrize(
    ("provider", "in_a_minute", "is_enough"),
    [(SET, 27, True), (SET, 24, False), (HIDDEN, 24, True), (HIDDEN, 18, False)],
)
def test_a_backlog_must_use_most_of_a_rate(provider, in_a_minute, is_enough):
    setup = Setup("a", (provider,), (Stream("shop", 10, 0, 1),))
    names = {message: str(message.number) for message in setup.list_messages(1)}
    turns = [(60 * number / in_a_minute, 1) for number in range(5 * in_a_minute)]
    run = Run(setup, SimpleNamespace(now=300, ledger=Ledger()), names, turns={"main": turns})
    assert any(list_unused_rates(run)) is not is_enough
