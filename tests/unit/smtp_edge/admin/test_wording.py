"""The router's terms and the ids of next hops, as people get to read them."""

from __future__ import annotations

import pytest

from router.choice import forwarding
from router.waiting import Obstacle
from smtp_edge.admin.wording import RULES, reword_routing


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("largest gain", "mail leaves the cluster soonest through it"),
        ("planned share of a relay; 14/second", "it is next in turn for its share of the mail; 14/second"),
        ("hold: no slot, 3 before it", "no next hop has a free connection, 3 before it"),
        ("hold: its MX hosts throttle this relay", "its MX hosts throttle this relay"),
        ("backs off from host:a.example for 3 s, peer:12ab for 1 s", "backs off from a.example for 3 s, mx2 for 1 s"),
        ("trial of a new campaign", "trial of a new campaign"),
        ("451 localhost:25 or smart-host:25 is busy", "451 localhost:25 or smart-host:25 is busy"),
        ("450 unknown host:example.org", "450 unknown host:example.org"),
        ("host:a said: 451 4.4.0 peer:12ab hung up", "a said: 451 4.4.0 peer:12ab hung up"),
    ],
)
def test_routing_terms_become_plain_words_and_other_text_stays(text: str, shown: str) -> None:
    assert reword_routing(text, {"12ab": "mx2"}) == shown


def test_the_sentences_belong_to_rules_that_the_router_has_and_cover_them() -> None:
    rules = {value for name, value in vars(forwarding).items() if name.isupper() and type(value) in (str, Obstacle)}
    assert rules - RULES.keys() == {forwarding.OVER_RATE, forwarding.TOO_MANY_HOPS}  # these are plain already
    assert RULES.keys() - rules == {"planned share of a relay", "largest gain", "hold: no gain"}  # of earlier releases
