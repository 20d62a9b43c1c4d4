"""A few cheap meshes of `bench busy_lines`."""

import pytest

from tests.laws.busy_lines import GOOD_SHARE, check_calm, check_fault, check_idle

pytestmark = pytest.mark.slow


def test_a_busy_line_blames_nobody_and_carries_what_it_leaves_free():
    verdict = check_calm(3)
    assert not verdict.breaches
    assert verdict.figure >= GOOD_SHARE


def test_mail_leaves_a_failed_host_behind_a_busy_line():
    assert not check_fault(3).breaches


def test_an_idle_reserve_changes_no_bytes_on_the_line_of_its_branch():
    assert not check_idle(1).breaches
