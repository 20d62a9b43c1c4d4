"""When the shares of bounces and complaints are reported."""

import pytest

from smtp_edge.control.health.failure_shares import judge_shares
from smtp_edge.core.queue.tally import NAMES_STORED, Counts


def count(delivered, provider="p", **failures):
    further = {"delivered by sender": {"crm": delivered}}
    for name, number in failures.items():
        further[f"{name.replace('_', ' ')} by sender"] = {"crm": number}
        further[f"{name.replace('_', ' ')} by provider"] = {provider: number}
    return Counts(providers={provider: delivered}, further=further)


@pytest.mark.parametrize(
    ("quarters", "keys"),
    [
        ([count(480, refused=20)], "bounce-share:crm bounce-share:p"),
        ([count(490, refused=10), count(0, bounced_later=10)], "bounce-share:crm bounce-share:p"),
        ([count(480, "mx", refused=20)], "bounce-share:crm"),
        ([count(481, refused=20)], ""),
        ([count(100, refused=19)], ""),
        ([count(50, refused=49)], ""),
        ([count(3000, complained=3)], "complaint-share:crm complaint-share:p"),
        ([count(4000, complained=3)], ""),
    ],
)
def test_a_share_counts_from_its_threshold_and_a_least_number(quarters, keys):
    assert [finding.key for finding in judge_shares(quarters)] == keys.split()


@pytest.mark.parametrize(
    ("quarters", "is_warning"),
    [
        ([count(475, refused=25)], False),
        ([count(450, refused=50)], True),
        ([count(480, "mx", refused=20)], True),
        ([count(480, refused=5, bounced_later=20)], True),
    ],
)
def test_typos_that_a_provider_refuses_at_once_are_only_a_note(quarters, is_warning):
    assert {bool(finding.level) for finding in judge_shares(quarters)} == {is_warning}


def test_a_sender_that_a_full_ranking_lacks_gets_the_benefit_of_the_doubt():
    busy = Counts(further={"delivered by sender": {str(number): 900 for number in range(NAMES_STORED)}})
    assert list(judge_shares([count(100, "mx", refused=20), busy])) == []
