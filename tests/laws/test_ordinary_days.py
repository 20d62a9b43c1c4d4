"""Mail with many recipients, on days without any fault. `bench laws ordinary` draws many more."""

from dataclasses import replace

import pytest

from tests.laws.ordinary_days import SHORT_QUOTA, Day, list_breaches, play_day

pytestmark = pytest.mark.slow

BATCHES = Day(recipients=500)
DAYS = {
    "senders": BATCHES,
    "routes": replace(BATCHES, singles_route="normal"),
    "priorities": replace(BATCHES, singles_route="high", single_gap_s=0.2),
    "nodes": replace(BATCHES, nodes=2, mailing_at="ab", singles_at="ab", singles_route="high"),
    "whole": replace(BATCHES, batch=500),
    "quota": Day("brevo", recipients=600, batch=600, quota=SHORT_QUOTA, single_gap_s=15),
    "bucket": Day(recipients=800, throttle="bucket"),
    "afterwards": Day(recipients=800, throttle="afterwards", single_gap_s=10),
}


@pytest.mark.parametrize("name", DAYS)
def test_single_mail_passes_a_mailing_that_keeps_to_the_limits(name):
    seen = play_day(DAYS[name])
    assert not list(list_breaches(seen))
    assert seen.single_wait_s <= 10


BACKLOG = Day("brevo", recipients=60, batch=1, quota="20 recipients/2 minutes", single_gap_s=60, is_backlog=True)
BACKLOGS = {
    "messages": BACKLOG,
    "parts": replace(BACKLOG, recipients=900, batch=450, quota=SHORT_QUOTA, has_senders_route=True),
}


@pytest.mark.release
@pytest.mark.parametrize("name", BACKLOGS)
def test_a_backlog_of_several_days_has_the_whole_quota(name):
    assert not list(list_breaches(play_day(BACKLOGS[name])))


def test_a_host_that_counts_messages_gets_as_few_as_possible():
    seen = play_day(Day("m365", recipients=800, batch=800, single_gap_s=15))
    assert [turn.recipients for turn in seen.turns if turn.recipients > 1] == [500, 300]
