"""On three nodes, the faults of a node are told truly. `bench notices` draws more such days."""

import pytest

from tests.long_form import for_release
from tests.support.simulation.node_days import NODE_FAULTS, Episode, NodeDay, play_episodes, play_node_day
from tests.support.simulation.on_call import MINUTE

pytestmark = pytest.mark.slow


def list_titles(*episodes, has_mail=False):
    """Play faults, each of which is a name, a node and two minutes. Return the titles in the chat."""
    played = [Episode(name, node, begin * MINUTE, end * MINUTE) for name, node, begin, end in episodes]
    day = NodeDay(played, has_mail)
    play_episodes(day)
    assert not day.mistakes, day.describe()
    return [post.title for post in day.posts]


def test_a_stopped_node_is_told_once_and_a_reboot_hides_no_certificate():
    assert list_titles(("expiring", "mx1", 1, 20), ("stopped", "mx2", 1, 15), ("reboot", "mx1", 5, 9)) == [
        "WARNING: a certificate for mail expires",
        "WARNING: node mx2 is stopped",
        "RESOLVED: node mx2 is stopped",
        "RESOLVED: a certificate for mail expires",
    ]


def test_an_unplugged_node_blames_no_provider_and_a_blocked_link_is_no_outage():
    assert list_titles(("unplugged", "mx2", 2, 7), ("blocked-link", "mx1", 12, 18)) == [
        "WARNING: node mx2 is unreachable",
        "RESOLVED: node mx2 is unreachable",
        "WARNING: a node cannot send mail to ses",
        "RESOLVED: a node cannot send mail to ses",
    ]


@pytest.mark.parametrize("name", for_release(*NODE_FAULTS))
def test_a_drawn_day(name):
    day = play_node_day(18, name)
    assert not day.mistakes, day.describe()
