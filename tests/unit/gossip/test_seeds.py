"""When seeds are looked up and dialled, in virtual time."""

import itertools
import random
from collections import Counter

from gossip.linkstate import NodeId
from gossip.settings import GossipSettings
from gossip.transport.seeds import Known, Seeds

NAME = "relay.example.org:7946"
OWN = "192.0.2.1:7946"
PEER = "192.0.2.2:7946"
OTHER = "192.0.2.3:7946"
ALONE = Known([OWN], [NodeId("own")], [], is_alone=True)
IN_A_PAIR = Known([OWN], [NodeId("own"), NodeId("peer")], [PEER], is_alone=False)


class Scene:
    """A node whose only seed is `NAME`."""

    def __init__(self, known: Known) -> None:
        self.seeds = Seeds(GossipSettings(listen=OWN, join=(NAME,)), random.Random(1))
        self.known = known
        self.now = 0.0

    def play(self, seconds: float, answers: dict[str, str]) -> Counter[str]:
        """Count the dials while the name has these addresses, each with the node that answers there, if any."""
        dialled: Counter[str] = Counter()
        end = self.now + seconds
        while self.now < end:
            names, addresses = self.seeds.take_due(self.known, self.now)
            for name in names:
                self.seeds.record_lookup(name, answers, self.now)
            for address in addresses:
                self.seeds.record_dial(address, NodeId(answers.get(address, "")) or None, self.now)
            dialled.update(addresses)
            if not (names or addresses):
                self.now = min(self.seeds.next_due, end)
        return dialled


def test_all_addresses_of_a_name_are_dialled_at_once() -> None:
    assert Scene(ALONE).play(0.1, {OWN: "own", PEER: "peer", OTHER: ""}) == {PEER: 1, OTHER: 1}


def test_a_single_node_that_names_itself_dials_nobody_and_misses_nobody() -> None:
    scene = Scene(ALONE)
    assert scene.play(600, {OWN: "own"}) == {}
    assert scene.seeds.met == {NAME}


def test_a_group_dials_an_address_that_is_published_later() -> None:
    scene = Scene(IN_A_PAIR)
    assert scene.play(600, {OWN: "own", PEER: "peer"}) == {}
    assert OTHER in scene.play(20, {OWN: "own", PEER: "peer", OTHER: "other"})


def test_a_group_goes_on_asking_a_balancer() -> None:
    assert 10 <= Scene(IN_A_PAIR).play(60, {OTHER: "peer"})[OTHER] <= 26


def test_a_stale_address_is_dialled_seldom_and_only_while_it_is_published() -> None:
    scene = Scene(IN_A_PAIR)
    assert 20 <= scene.play(600, {PEER: "peer", OTHER: ""})[OTHER] <= 30
    scene.play(20, {PEER: "peer"})
    assert scene.play(600, {PEER: "peer"}) == {}


def test_many_silent_addresses_share_one_dial_in_five_seconds() -> None:
    scene = Scene(IN_A_PAIR)
    answers = {PEER: "peer"} | {f"[2001:db8::{number}]:7946": "" for number in range(50)}
    scene.play(60, answers)
    assert scene.play(100, answers).total() == 20


def test_a_name_at_which_nobody_answers_is_dialled_eagerly_and_stays_unmet() -> None:
    scene = Scene(ALONE)
    assert min(scene.play(600, {PEER: "", OTHER: ""}).values()) > 100
    assert scene.seeds.met == set()


def test_two_nodes_that_take_turns_at_a_balancer_do_not_keep_meeting_themselves() -> None:
    def meet(rng: random.Random) -> bool:
        nodes = {NodeId(name): Seeds(GossipSettings(listen=OWN, join=(OTHER,)), rng) for name in "ab"}
        turns = itertools.cycle(nodes)
        for tick in range(120):
            for name in list(nodes)[: 1 if tick < 10 else 2]:  # b starts half a turn later
                if nodes[name].take_due(Known([OWN], [name], [], is_alone=True), tick / 4)[1]:
                    if next(turns) != name:
                        return True
                    nodes[name].record_dial(OTHER, name, tick / 4)
        return False

    assert [seed for seed in range(20) if not meet(random.Random(seed))] == []
