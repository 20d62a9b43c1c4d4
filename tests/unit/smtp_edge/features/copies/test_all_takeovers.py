"""An exhaustive search of small clusters for a returning owner that sends mail which its keeper has taken over.

While the owner is away, its keeper asks some of the witnesses, and takes over if `decide_takeover` lets it. Afterwards
any relays lose their disks, and any are absent when the owner returns. The real `Owner` then decides. The search has
no time but the owner's deadlines, and a witness knows only that it has agreed, which is the least that it can know.
"""

import itertools
import math
from collections.abc import Iterator, Set
from dataclasses import dataclass

import pytest

from gossip.linkstate import NodeId
from gossip.status import MembershipView
from smtp_edge.features.copies.owner import Owner
from smtp_edge.features.copies.states import TakeoverFacts, TakeoverVerdict, Vote, decide_takeover

OWNER = NodeId("owner")
KEEPER = NodeId("keeper")
HOLD_S = 30


@dataclass(frozen=True)
class Course:
    """What has happened while the owner was away."""

    others: Set[NodeId]
    agreed: Set[NodeId]
    """The witnesses that the keeper has asked, and that considered the owner dead."""
    lost: Set[NodeId]
    absent: Set[NodeId]

    @property
    def is_taken(self) -> bool:
        away_s = dict.fromkeys({OWNER, *self.others} - {KEEPER, *self.agreed}, 60.0)
        membership = MembershipView(len(self.others) + 1, dict.fromkeys(self.agreed, 0.0), away_s)
        facts = TakeoverFacts(OWNER, 1, {OWNER, *self.others} - {KEEPER}, is_up_to_date=True, owner_lost_queue=False)
        votes = dict.fromkeys(self.agreed, Vote(sees_dead=True))
        return decide_takeover(facts, votes, membership, alone=False) is TakeoverVerdict.TAKE_OVER

    def sends_older_mail(self, *, compares_log_ids: bool = True) -> bool:
        """Return True if the owner sends its older mail without having given it up or held it."""
        owner = Owner([KEEPER], HOLD_S, 0, dict.fromkeys(self.others, "before") if compares_log_ids else None)
        owner.update_lease(math.inf, 0, self.others)
        for node in sorted(self.others - self.absent):
            knows = node not in self.lost and (self.is_taken if node == KEEPER else node in self.agreed)
            owner.note_poll_reply(node, [KEEPER] if knows else [], 0, "after" if node in self.lost else "before")
        if KEEPER not in self.absent:
            if self.is_taken and KEEPER not in self.lost:
                return False  # it names the mail
            owner.note_report(KEEPER, 0)
        owner.is_polling = False
        owner.update_lease(math.inf, HOLD_S, self.others)
        return owner.may_send(HOLD_S, "older")


def list_subsets(nodes: Set[NodeId]) -> list[set[NodeId]]:
    return [set(some) for count in range(len(nodes) + 1) for some in itertools.combinations(sorted(nodes), count)]


def list_courses(relays_count: int) -> Iterator[Course]:
    witnesses = [NodeId(f"witness {number}") for number in range(relays_count - 2)]
    others = {KEEPER, *witnesses}
    for count in range(len(witnesses) + 1):  # the witnesses are alike
        for lost, absent in itertools.product(list_subsets(others), repeat=2):
            yield Course(others, set(witnesses[:count]), lost, absent)


@pytest.mark.parametrize("relays_count", [2, 3, 4, 5, 6])
def test_no_owner_sends_mail_that_was_taken_over(relays_count: int) -> None:
    assert [course for course in list_courses(relays_count) if course.is_taken and course.sends_older_mail()] == []


@pytest.mark.parametrize("relays_count", [3, 4, 5, 6])
def test_without_a_takeover_the_fault_of_one_relay_stops_no_mail(relays_count: int) -> None:
    quiet = (course for course in list_courses(relays_count) if not course.agreed)
    assert all(course.sends_older_mail() for course in quiet if len(course.lost | course.absent) <= 1)


def test_the_search_finds_duplicates_if_relays_without_a_log_id_are_believed() -> None:
    assert any(course.is_taken and course.sends_older_mail(compares_log_ids=False) for course in list_courses(3))
