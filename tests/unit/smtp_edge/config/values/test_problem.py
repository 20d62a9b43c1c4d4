"""Hints for unknown names correct slips, and never reverse what the operator meant."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.config.settings import ListenerSettings
from smtp_edge.config.values.problem import find_meant
from smtp_edge.config.values.section import list_keys

KEYS = sorted(list_keys(ListenerSettings))


@pytest.mark.parametrize(
    "typed", ["alow_networks", "allow_netwroks", "allownetworks", "Allow-Networks", "networks_allow", "alow_network"]
)
def test_a_slip_gets_its_hint(typed):
    assert find_meant(typed, KEYS) == "allow_networks"


@pytest.mark.parametrize("word", ["no_", "not_", "dont_", "dis", "un", "deny_", "block_", "reject_", "never_"])
def test_a_negated_key_is_not_corrected_to_the_key_or_a_sibling(word):
    for key in KEYS:
        assert find_meant(word + key, KEYS) == ""
        assert find_meant(word + key.rpartition("_")[2], KEYS) not in ("allow_networks", "relay_domains")


def test_a_name_without_the_word_that_gives_it_its_sense_gets_no_hint():
    assert find_meant("domains", ["relay_domains"]) == ""
    assert find_meant("retry_first", ["retry_first_s", "retry_max_s"]) == "retry_first_s"
    assert find_meant("retry", ["retry_first_s", "retry_max_s"]) == ""


@given(st.sampled_from([key for key in KEYS if len(key) > 8]), st.integers(0, 8))
def test_any_missing_letter_is_a_slip(key, place):
    assert find_meant(key[:place] + key[place + 1 :], KEYS) == key
