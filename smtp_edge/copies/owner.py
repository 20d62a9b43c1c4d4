"""What the owner of mail knows: which changes its keeper has confirmed, who waits for that, and whether it may send.

The states and their transitions are in states.py. Changes that are not confirmed are sent again to the next keeper.
Changes made while the owner was alone are not collected, because every session copies all waiting mail anew. No I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace

from gossip.linkstate import NodeId
from smtp_edge.copies.states import OWNER_TRANSITIONS, Event, OwnerState
from smtp_edge.queue.sqlite.copy_capture import QueueChanges

PATIENCE_S = 5.0
"""How long clients wait for a keeper."""
SILENT_S = 5.0
"""A keeper that confirms nothing for this long is replaced."""
AVOID_S = 30.0
"""After a failure of a keeper, other relays are preferred for this long."""
ENDS_MAX = 16
"""The owner stops sending when this many messages have ended without the keeper's confirmation.

After a takeover, the keeper would deliver these messages a second time.
"""
FRESH_S = 0.5
"""`ENDS_MAX` does not apply for this long after a confirmation, so that it does not limit the rate."""


@dataclass(slots=True)
class Group:
    """The changes of one commit."""

    number: int
    changes: QueueChanges
    ends: int
    sent_at: float = math.inf


class Owner:
    """The state of a relay whose mail is copied to a keeper.

    `keepers` are the relays that may have copies, newest first. The owner waits up to `hold_s` for an absent keeper to
    say what it has taken over.
    """

    def __init__(self, keepers: Sequence[NodeId], hold_s: float, now: float) -> None:
        self.keepers, self._hold_s = list(keepers), hold_s
        self.state = OwnerState.SEEKING
        self.current: NodeId | None = None
        """The keeper with which there is a session."""
        self.groups: deque[Group] = deque()
        """The groups that are not confirmed, in order."""
        self.surveying = False
        """True after a start, until the other relays have said whether they have copies.

        They are asked because a list of keepers that was restored from a backup may be incomplete.
        """
        self.unasked = dict.fromkeys(keepers, math.inf)
        """The keepers that may have taken over, each with the time until which its answer is awaited."""
        self._suspected = set[NodeId]()
        self._number = self._ends = 0
        self._waiting: deque[tuple[int, Callable[[bool], None]]] = deque()
        self._lost_at = self._unsure_at = now
        self._confirmed_at = self._sure_until = -math.inf
        self._avoided: dict[NodeId, float] = {}

    @property
    def alone(self) -> bool:
        """True if no keeper was found in time, so that clients no longer wait for a second copy."""
        return self.state is OwnerState.ALONE

    @property
    def whole(self) -> bool:
        """True if the current keeper has all waiting mail."""
        return self.state is OwnerState.WHOLE

    # -- may mail be sent? ---------------------------------------------------------------------------------------------

    def may_send(self, now: float) -> bool:
        """Return True if stored mail is certainly this relay's, and few messages would be sent again if it died now."""
        return not self.is_unsure(now) and (self._ends < ENDS_MAX or now - self._confirmed_at < FRESH_S)

    def is_unsure(self, now: float) -> bool:
        """Return True if a keeper may have taken over, and has not been asked."""
        return self.surveying or bool(self.unasked) or (now >= self._sure_until and bool(self.keepers))

    def judge(self, sure_until: float, now: float) -> None:
        """Record until when no majority can consider this relay dead. Call it several times a second."""
        if now >= sure_until or now >= self._sure_until > -math.inf:
            self._unsure_at = now
            self.unasked = dict.fromkeys(self.keepers, math.inf)
        self._sure_until = sure_until
        if now >= sure_until:
            return
        for node, until in list(self.unasked.items()):
            if until == math.inf:
                self.unasked[node] = now + self._hold_s
            elif now >= until:
                del self.unasked[node]
        self._release_former()

    def suspect(self, node: NodeId) -> None:
        """Record that a relay may have taken over mail and must be asked.

        Sending pauses until the relay answers or the wait for it ends. Repeated calls do not pause it again.
        """
        if node not in self._suspected:
            self._suspected.add(node)
            self.unasked.setdefault(node, math.inf)
            if node not in self.keepers:
                self.keepers.append(node)

    def is_suspected(self, node: NodeId) -> bool:
        """Return True if a relay may have taken over and has not answered, even if it is no longer awaited."""
        return node in self.unasked or node in self._suspected

    def note_answer(self, node: NodeId, asked_at: float) -> None:
        """Record that a keeper has answered the question sent at `asked_at`, and that the mail it took is given up."""
        if asked_at >= self._unsure_at:
            self.unasked.pop(node, None)
            self._suspected.discard(node)

    # -- the keeper ----------------------------------------------------------------------------------------------------

    def choose(self, ranked: Sequence[NodeId], preferred: Container[NodeId], now: float) -> NodeId | None:
        """Choose a keeper: one that has not failed lately, in the preferred zone, and if possible the last one."""
        order = [*(node for node in self.keepers if node in ranked), *ranked]
        return min(
            order, key=lambda node: (max(now, self._avoided.get(node, now)), node not in preferred), default=None
        )

    def name_keeper(self, node: NodeId) -> None:
        """Record that a relay may have copies from now on."""
        self.keepers = [node, *(other for other in self.keepers if other != node)]

    def open(self, node: NodeId) -> None:
        """Begin a session. The groups that are not confirmed have to be sent first."""
        self._advance(Event.SESSION_OPENED)
        self.current = node
        for group in self.groups:  # "whole" was true of the last session, and would make this keeper drop its copies
            group.changes, group.sent_at = replace(group.changes, whole=False), math.inf

    def note_whole(self) -> None:
        """Record that the keeper has all waiting mail."""
        if self.current is not None:
            self._advance(Event.ALL_COPIED)
            self._release_former()

    def _release_former(self) -> None:
        if self.whole:
            self.keepers = [node for node in self.keepers if node == self.current or node in self.unasked]

    def avoid(self, node: NodeId, now: float) -> None:
        """Prefer other relays to one that has failed."""
        self._avoided[node] = now + AVOID_S

    def lose(self, now: float) -> None:
        """End the session, if there is one."""
        if self.current is not None:
            self._advance(Event.SESSION_LOST)
            self.current, self._lost_at = None, now

    def is_silent(self, now: float) -> bool:
        """Return True if the keeper should have confirmed something by now."""
        return bool(self.current and self.groups) and now - self.groups[0].sent_at > SILENT_S

    # -- changes -------------------------------------------------------------------------------------------------------

    def add(self, changes: QueueChanges) -> Group | None:
        """Add the changes of a commit. Returns the group to be sent, or None if the owner is alone."""
        if self.alone:
            return None
        self._number += 1
        self._ends += len(changes.ended)
        self.groups.append(Group(self._number, changes, len(changes.ended)))
        return self.groups[-1]

    def when_kept(self, then: Callable[[bool], None]) -> None:
        """Call `then` with True when all changes so far are confirmed, or with False when they never will be."""
        if self.alone or not self.groups:
            then(not self.alone)
        else:
            self._waiting.append((self._number, then))

    def confirm(self, node: NodeId, number: int, now: float) -> None:
        """Record that the keeper has a group, and all before it, on disk."""
        self._confirmed_at = now
        while self.groups and self.groups[0].number <= number:
            group = self.groups.popleft()
            self._ends -= group.ends
            self.note_answer(node, group.sent_at)
        while self._waiting and self._waiting[0][0] <= number:
            self._waiting.popleft()[1](True)

    def check_patience(self, now: float) -> None:
        """Go on alone if there has been no keeper for `PATIENCE_S`."""
        if now - self._lost_at >= PATIENCE_S:
            self.go_alone()

    def go_alone(self) -> None:
        """Stop waiting for a keeper, unless there is a session."""
        if self.state is OwnerState.SEEKING:
            self._advance(Event.PATIENCE_ENDED)
            self._ends = 0
            self.groups.clear()
            while self._waiting:
                self._waiting.popleft()[1](False)

    def _advance(self, event: Event) -> None:
        self.state = OWNER_TRANSITIONS[self.state, event]
