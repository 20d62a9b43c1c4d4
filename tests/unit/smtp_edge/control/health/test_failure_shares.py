"""When the shares of bounces and complaints are reported."""

from datetime import UTC, datetime

import pytest

from smtp_edge.base.monitoring.causes import Variant
from smtp_edge.control.health.failure_shares import judge_shares
from smtp_edge.core.queue.statistics.tally import NAMES_STORED, Bounce, Counts, Quarter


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
        ([count(50, refused=20)], "bounce-share:crm bounce-share:p"),
        ([count(99, complained=3)], ""),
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


def play(script, reply="550 5.1.1 User unknown"):
    """Return the counts of a sender's mail. `+` is a delivery, `|` a new quarter, a letter a bounce to that address.

    A capital letter is the bounce of a message that was received at the very beginning.
    """
    quarters = [Quarter(0, 0)]
    for second, sign in enumerate(script, 2):
        if sign == "|":
            quarters.append(Quarter(0, 0))
        elif sign == "+":
            quarters[-1].rank_delivered(["crm"], ["ann"], datetime.fromtimestamp(second, UTC))
        else:
            quarters[-1].rank("refused by sender", ["crm"])
            quarters[-1].add_bounce("crm", Bounce(1 if sign.isupper() else second, str(second), sign, "p", reply))
    return [quarter.summarise() for quarter in quarters]


@pytest.mark.parametrize(
    ("script", "is_warning"),
    [
        ("+abcde", True),
        ("+a|b|c|d|e", True),
        ("abcdaaaaae", True),
        ("+abcd", False),
        ("abcde+", False),
        ("abcde|+", False),
        ("ab|+cd|ef", False),
        ("ab|ab|ab", False),
        ("+++ABCDE", False),
    ],
)
def test_the_last_five_messages_to_different_addresses_warn_if_all_have_bounced(script, is_warning):
    assert [finding.key for finding in judge_shares(play(script))] == ["bounce-share:crm"] * is_warning


def test_a_delivery_that_an_earlier_release_has_counted_ends_a_run():
    assert judge_shares([*play("abc"), count(1), *play("de")]) == []


@pytest.mark.parametrize(
    ("reply", "variant"),
    [
        ("550 5.1.1 User unknown", Variant.USUAL),
        ("554 Transaction failed: Duplicate header 'Content-Type'.", Variant.NOT_RECIPIENTS),
        ("550 Computer says no", Variant.NOT_RECIPIENTS),
    ],
)
def test_addresses_are_blamed_only_if_the_replies_do_so(reply, variant):
    (finding,) = judge_shares(play("abcde", reply))
    assert (finding.variant, reply in finding.text) == (variant, variant is Variant.NOT_RECIPIENTS)
