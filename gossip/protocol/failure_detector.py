"""Detects gossip peers that have stopped responding. This module does no I/O.

A peer becomes a suspect when its session has been silent for longer than its limit (`silence`). To tell a dead peer
from a bad path, this node asks up to two of the suspect's other neighbours whether they still receive its frames. The
question travels along existing sessions that avoid the suspect, like the indirect probe of SWIM. If a neighbour does,
the limit is doubled. If none does, or none can be asked, the link is withdrawn at once.

On a busy line the limit is longer (`gossip.round_trips`).

A node that was paused suspects nobody until a grace period is over, because the silence was its own fault.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from gossip.linkstate import NodeId
from gossip.protocol.effects import Effects
from gossip.protocol.neighbourhood import path_to_neighbour
from gossip.protocol.session import GossipSession
from gossip.protocol.silence import PEER_LAG_MAX_S, TimeoutFactor
from gossip.settings import GossipSettings
from gossip.status import EventKind
from gossip.wire.frames import Answer, Check

ASKED_MAX = 2
"""Most neighbours of a silent peer that are asked about it."""
HOPS_MAX = 6
"""Most sessions that the question about a silent peer travels along."""
FRESH_S = 2.5
"""A silent peer is considered alive if another of its neighbours has heard from it within this time."""
RESTS_MISSED = 2
"""A resting session may be silent for this many more of its pauses. With fewer, one slow moment of a line ends it."""


@dataclass(slots=True)
class Suspicion:
    """Tracks the inquiry whether a silent peer's other neighbours still receive its frames."""

    number: int
    until: float
    asked: set[NodeId] = field(default_factory=set)
    vouched: bool = False
    """Whether another neighbour of the silent peer has reported that it still receives that peer's frames."""

    def record_answer(self, asked: NodeId, heard: bool) -> None:
        """Record whether a neighbour that was asked still receives the suspect's frames."""
        if asked in self.asked:
            self.asked.discard(asked)
            self.vouched = self.vouched or heard

    def decided(self, now: float) -> bool:
        """Return True if the inquiry about the silent peer is over, because no further answer can change its result."""
        return self.vouched or not self.asked or now >= self.until


class FailureDetector:
    """Detects peers that have fallen silent, and asks their other neighbours before it declares them lost.

    `sessions` are this node's gossip sessions. `peers_of` returns the peers that another node advertises.
    """

    def __init__(
        self,
        node_id: NodeId,
        settings: GossipSettings,
        sessions: Mapping[NodeId, GossipSession],
        peers_of: Callable[[NodeId], Iterable[NodeId]],
        now: float,
    ) -> None:
        self._node_id = node_id
        self._settings = settings
        self._sessions = sessions
        self._peers_of = peers_of
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._check_number = 0
        self._look_at = float("inf")
        """The earliest time at which one of the sessions will have been silent for too long, unless a frame arrives."""
        self._active_at = now
        self._timer_due = now
        self.timeout_factor = TimeoutFactor()
        self.grace_until = float("-inf")
        """No peer is declared lost before this time, because this node was paused."""

    # -- this node's own delays ----------------------------------------------------------------------------------------

    def notice_pause(self, now: float) -> float:
        """Return the seconds for which this process has just been suspended or starved of processor time, or 0.

        Call this first for every event.
        """
        gap_s = now - max(self._active_at, self._timer_due)
        self._active_at = now
        if gap_s <= self._settings.pause_s:
            return 0.0
        self.grace_until = now + self._settings.pause_grace_s
        self.timeout_factor.record_lag(gap_s, now)
        self._suspicions.clear()
        for session in self._sessions.values():
            session.restart_timeouts(now)
        self._look_at = self.grace_until
        return gap_s

    def record_timer(self, now: float) -> float:
        """Record that the node's timer has fired, and return by how many seconds it was late."""
        late_s = max(0.0, now - self._timer_due)
        self.timeout_factor.record_lag(late_s, now)
        return late_s

    def set_timer(self, due: float) -> None:
        """Record when the node's timer should fire next."""
        self._timer_due = max(self._active_at, due)

    # -- sessions ------------------------------------------------------------------------------------------------------

    def is_suspect(self, peer: NodeId) -> bool:
        """Return True if a peer is silent and has not been declared lost yet."""
        return peer in self._suspicions

    def clear(self, peer: NodeId) -> None:
        """Drop the suspicion of a peer whose session was replaced or closed."""
        self._suspicions.pop(peer, None)

    def is_due(self, now: float) -> bool:
        """Return True if `find_lost` should be called now."""
        return now >= self._look_at or bool(self._suspicions)

    def next_due(self, now: float) -> float:
        """Return the monotonic time at which `find_lost` should be called next."""
        waiting = [suspicion.until for suspicion in self._suspicions.values() if suspicion.until > now]
        return min([self._look_at, *waiting])  # a suspect that a neighbour vouches for waits for `_look_at`

    def plan(self, now: float) -> None:
        """Schedule the next check for silent peers, for the earliest time at which one can exceed its limit."""
        times = [session.silence.heard_at + self._limit_s(session, now) for session in self._sessions.values()]
        self._look_at = min(times, default=float("inf")) + 0.001

    def find_lost(self, effects: Effects, now: float) -> Iterator[tuple[NodeId, str]]:
        """Yield each lost peer with the reason. The caller must remove that session before it takes the next item."""
        for peer, session in list(self._sessions.items()):
            reason = self._judge(peer, session, effects, now)
            if reason is not None:
                yield peer, reason
        self.plan(now)
        if self._look_at <= now:
            self._look_at = now + self._settings.hello_s / 2

    def _judge(self, peer: NodeId, session: GossipSession, effects: Effects, now: float) -> str | None:
        """Return why a peer is lost, or None if it is not. Begin or end the suspicion of the peer as needed."""
        silent_s = now - session.silence.heard_at
        limit_s = self._limit_s(session, now)
        suspicion = self._suspicions.get(peer)
        if silent_s <= limit_s:
            if suspicion is not None:
                del self._suspicions[peer]
                effects.event(EventKind.CLEARED, peer)
            one_way = session.heard_back_at and now - session.heard_back_at > limit_s + self._settings.silence_min_s
            if one_way and now >= self.grace_until:
                return "it does not hear this node"
            return None
        if now < self.grace_until:
            return None
        if session.is_resting:  # gossip reaches the peer in another way, so the line is at fault
            return f"silent for {silent_s:.1f} s"
        if suspicion is None:
            suspicion = self._ask_others(peer, effects, now)
            self._suspicions[peer] = suspicion
            effects.event(EventKind.SUSPECT, peer, f"silent for {silent_s:.1f} s")
        if not suspicion.decided(now):
            return None
        if not suspicion.vouched:
            return f"silent for {silent_s:.1f} s"
        if silent_s > limit_s + self._quiet_limit_s(session, now):
            return f"silent for {silent_s:.1f} s, but others hear it"
        return None

    def _limit_s(self, session: GossipSession, now: float) -> float:
        """Return how long a session may be silent on its line as that is now."""
        return session.line.queueing.stretch(self._quiet_limit_s(session, now), now)

    def _quiet_limit_s(self, session: GossipSession, now: float) -> float:
        """Return how long a session may be silent, allowing for the delays of this node and of the peer."""
        lag_s = min(PEER_LAG_MAX_S, session.hello.lag_ms / 1000) if session.hello is not None else 0.0
        rest_s = RESTS_MISSED * session.longest_rest_s
        return session.silence.limit_s * self.timeout_factor.factor(now) + lag_s + rest_s

    # -- questions about a suspect -------------------------------------------------------------------------------------

    def _ask_others(self, peer: NodeId, effects: Effects, now: float) -> Suspicion:
        """Ask two other neighbours of a silent peer whether they still receive its frames."""
        self._check_number += 1
        suspicion = Suspicion(self._check_number, now + self._settings.check_s)
        skipped = frozenset({peer, *self._suspicions})
        sessions = [node for node in self._sessions if node not in skipped]
        for _ in range(ASKED_MAX):
            path = path_to_neighbour(self._node_id, sessions, peer, self._peers_of, skipped=skipped, hops=HOPS_MAX)
            if path is None:
                break
            suspicion.asked.add(path[-1])
            skipped |= {path[-1]}
            effects.frames.append((path[1], Check(suspicion.number, peer, tuple(path))))
        return suspicion

    def on_check(self, peer: NodeId, session: GossipSession, check: Check, effects: Effects, now: float) -> None:
        """Handle a peer's question whether a certain node is still heard.

        The question is answered if it is addressed to this node, and otherwise forwarded along the path that it names.
        """
        if not self._is_on_path(peer, session, check, now) or self._pass_on(check, effects):
            return
        target = self._sessions.get(check.target)
        silent_ms = int(1000 * (now - target.silence.heard_at)) if target is not None else 0
        back = check.path[::-1]
        effects.frames.append((peer, Answer(check.number, check.target, back, target is not None, silent_ms)))

    def on_answer(self, peer: NodeId, session: GossipSession, answer: Answer, effects: Effects, now: float) -> bool:
        """Handle the answer to a question whether a silent node is still heard, or forward it to the node that asked.

        Return True if the answer is about a peer that this node currently suspects.
        """
        if not self._is_on_path(peer, session, answer, now) or self._pass_on(answer, effects):
            return False
        suspicion = self._suspicions.get(answer.target)
        if suspicion is None or suspicion.number != answer.number:
            return False
        suspicion.record_answer(answer.path[0], answer.session and answer.silent_ms < FRESH_S * 1000)
        return True

    def _is_on_path(self, peer: NodeId, session: GossipSession, frame: Check | Answer, now: float) -> bool:
        """Return True if a question or answer about a silent node should be handled.

        It must come from the node before this one on the path that it names, and that peer must be within its rate
        limit for such frames.
        """
        if not session.checks.take(now) or self._node_id not in frame.path[1:]:
            return False
        return frame.path[frame.path.index(self._node_id) - 1] == peer

    def _pass_on(self, frame: Check | Answer, effects: Effects) -> bool:
        """Forward a frame to the next node on its path. Return False if this node is the last one."""
        next_index = frame.path.index(self._node_id) + 1
        if next_index == len(frame.path):
            return False
        if frame.path[next_index] in self._sessions:
            effects.frames.append((frame.path[next_index], frame))
        return True
