"""A relay with two equal smart hosts, one of which refuses all mail. `bench refusing_host` has all kinds of refusal."""

import asyncio

import pytest

from tests.bench.fault_trials.refusing_host import DELIVERED_MIN, Cell, play
from tests.long_form import for_release


@pytest.mark.parametrize(
    "cell", [Cell(2, "RCPT", "554 5.7.1 access denied", True), *for_release(Cell(3, "dot", "550 no", False))], ids=str
)
def test_the_other_hosts_carry_the_mail_and_nothing_bounces(cell: Cell) -> None:
    found = asyncio.run(play(cell, seconds=5))
    assert found.delivered >= DELIVERED_MIN * found.sent
    assert found.reports == 0
