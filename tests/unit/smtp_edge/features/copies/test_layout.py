"""With `copies = "auto"`, mail has copies wherever one failure leaves a majority, and no fault ends them."""

import itertools

import pytest

from smtp_edge.base.monitoring.copies_status import STATE_WORDS, CopiesState
from smtp_edge.features.copies.layout import UNFIT_S, Layout, Machines, find_obstacle


def see(own, names, links=None, *, away="", closed=None, shows_all_links=True, has_copying_peer=False):
    """Return a view of machines whose names are letters. By default, all that run are linked."""
    running = [name for name in names if name not in away]
    pairs = itertools.combinations(running, 2) if links is None else links.split()
    seen = set(map(frozenset, pairs))
    return Machines(own, set(names), set(away), seen, closed or {}, shows_all_links, has_copying_peer)


STAR = {name: {"[bcde]"} for name in "bcde"}


@pytest.mark.parametrize(
    ("machines", "obstacle"),
    [
        (see("a", "a"), "few-machines"),
        (see("a", "ab"), "few-machines"),
        (see("a", "abc"), None),
        (see("a", "abc", "ab bc"), "missing-links"),
        (see("b", "abc", "ab bc"), "missing-links"),
        (see("a", "abc", closed={"c": {"a"}}), "closed-links"),
        (see("a", "abcde", "ab ac ad ae", closed=STAR), "closed-links"),
        (see("b", "abcde", "ab ac ad ae", closed=STAR), "closed-links"),
        (see("a", "abcde", "ab ac ad ae bc bd be"), None),
        (see("c", "abcde", "ab ac ad ae bc bd be"), "missing-links"),
        (see("a", "abcdefg", "ab ac ad ae af ag bc cd de ef fg"), "missing-links"),
        (see("a", "abc", "ab ac", shows_all_links=False), None),
        (see("b", "abc", "ab ac", shows_all_links=False), "missing-links"),
    ],
)
def test_the_layout_decides(machines, obstacle):
    assert find_obstacle(machines) == obstacle


@pytest.mark.parametrize("machines", [see("b", "abcd", closed={"a": {"c"}}), see("b", "abcd", "ab ad bc bd cd")])
def test_a_keeper_that_can_call_a_majority_is_preferred(machines):
    layout = Layout(had_copies=False)
    layout.update(machines, 0)
    assert (layout.obstacle, [name for name in "acd" if not layout.lacks_votes(name)]) == (None, ["d"])


def follow(*views, had_copies=False):
    """Show each view for longer than copies take to end."""
    layout = Layout(had_copies=had_copies)
    for number, machines in enumerate(views):
        for passed_s in (0, UNFIT_S):
            layout.update(machines, 100 * number + passed_s)
    return layout.obstacle, layout.has_lost_copies


@pytest.mark.parametrize("fault", [see("a", "abc", away="c"), see("a", "abc", away="bc"), see("a", "abc", "ab bc")])
def test_no_fault_ends_the_copies_even_across_a_restart(fault):
    assert follow(see("a", "abc"), fault) == (None, False)
    assert follow(fault, had_copies=True) == (None, False)


def test_copies_end_without_a_warning_when_the_operator_changes_the_layout():
    assert follow(see("a", "abc"), see("a", "ab")) == ("few-machines", False)
    assert follow(see("a", "abc"), see("a", "abc", closed={"a": {"c"}})) == ("closed-links", False)


def test_a_new_machine_gets_time_for_its_links_and_their_lack_is_reported():
    grown = see("a", "abcd", "ab ac bc bd")
    layout = Layout(had_copies=False)
    layout.update(see("a", "abc"), 0)
    layout.update(grown, 1)
    layout.update(grown, UNFIT_S)
    assert layout.obstacle is None
    assert follow(see("a", "abc"), grown) == ("missing-links", True)
    assert follow(see("a", "abc"), grown, see("a", "abcd")) == (None, False)
    assert follow(grown) == ("missing-links", False)


def test_a_new_disk_believes_a_peer_about_a_machine_that_is_away():
    assert follow(see("a", "abc", away="c", has_copying_peer=True)) == (None, False)
    assert follow(see("a", "abc", away="c")) == ("missing-links", False)
    assert follow(see("a", "abcde", "ab bc bd", away="e", has_copying_peer=True)) == ("missing-links", False)


def test_each_state_has_words():
    assert set(STATE_WORDS) == set(CopiesState)
