"""The invariants of custody, checked from outside the relays: by what clients and hosts saw, and by the disks.

1. Every recipient that got 250 has reached a host, has bounced, was removed by an operator, or is on a disk. The only
   exception is mail on a lost disk that the chosen storage does not promise to survive.
2. A relay says that it already has a message only if the message is still somewhere else than in the sender's entry.
3. When the faults have ended, all mail is delivered, or held for the operator.
4. Only mail that was in flight at a fault arrives twice, or arrives although it was refused or removed.
   The exceptions are those that docs/delivery-guarantees.md lists, and each has a `record_` method here.
5. No decision compares wall clocks. This has no check of its own: the others have to hold when clocks are set.
6. Mail never strands. `stranding.py` checks this.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping

from router.decision import Hop, HopKind
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob
from smtp_edge.reply import Reply
from smtp_edge.simulation.ledger import Ledger
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.smtp.message import Parcel, is_report, read_parcels

IN_FLIGHT_S = 1.0
"""A message may arrive twice if a fault occurs within this time after a relay has sent it on.

The relay needs some commits to record that the message was sent.
"""
MEMO_S = 3.0
"""A message that was sent on within this time before a backup was restored may arrive twice.

The restored relay learns which mail has ended from summaries of its queue that its neighbours keep, and these are
written only about once a second.
"""
REPEAT = "already have it"


class InvariantError(AssertionError):
    """The relays have broken a promise. This is a bug in smtpmesh."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(text)
        self.invariant = invariant
        """A short name for what was broken."""


class Audit:
    """Tracks each message and recipient (a parcel) in a simulated mesh, to check that none is lost or duplicated.

    It implements `AttemptWatcher`, and keeps the `Ledger` up to date.
    """

    def __init__(self, relays: Mapping[str, SimulatedRelay], ledger: Ledger, now: Callable[[], float]) -> None:
        self._relays, self.ledger, self._now = relays, ledger, now
        self._by_id: dict[str, SimulatedRelay] = {}
        self.open: set[Parcel] = set()
        """The parcels (a message and one recipient) that got 250 and are not yet delivered, bounced or removed."""
        self.exported: Counter[Parcel] = Counter()
        """The parcels (a message and one recipient) in export files that have not been imported yet."""
        self.restored: dict[object, set[Parcel]] = {}
        """For each restored backup, the mail in it whose fate no other relay knew.

        Such mail may arrive a second time.
        """
        self.deferred_at: dict[Parcel, float] = {}
        """For each message and recipient, the time at which a smart host last answered it with 4yz."""
        self._arrivals: Counter[Parcel] = Counter()
        self._ended: set[Parcel] = set()
        self._unwanted: dict[Parcel, str] = {}
        """The mail that must not reach a smart host, because it was refused or removed, each with that reason."""
        self._suspects: dict[Parcel, str] = {}
        """The mail that arrived twice, or although it was refused or removed, each with the reason.

        That breaks an invariant unless the mail turns out to have been in flight during a fault.
        """
        self._in_flight: set[Parcel] = set()
        self._on_lost_disk: set[Parcel] = set()
        self._forfeit: set[Parcel] = set()
        """The mail that may disappear without that being a bug, such as mail that an operator asked to remove."""
        self._handed_on: dict[str, deque[tuple[float, list[Parcel]]]] = defaultdict(deque)
        self._broken: InvariantError | None = None

    # -- what clients, hosts and operators see -------------------------------------------------------------------------

    def record_submission(self, parcels: list[Parcel], replies: list[Reply | None]) -> None:
        """Record the result of a client's attempt to submit a message, so that its delivery can be checked later.

        `parcels` has one item for each recipient of the message. `replies` has the final reply of each relay that the
        client tried, in order, or None where the reply was lost. If the last reply is positive, the message must be
        delivered; otherwise it must not be. A lost reply excuses an unexpected delivery.
        """
        if None in replies:
            self._in_flight.update(parcels)
        if replies and replies[-1] is not None and replies[-1].positive:
            self.open.update(parcel for parcel in parcels if parcel not in self._ended)
            return
        for parcel in parcels:
            self._unwanted[parcel] = "its client got a refusal"
            if parcel in self._arrivals:
                self._suspects[parcel] = self._unwanted[parcel]

    def record_order(self, parcels: list[Parcel]) -> None:
        """Record that an operator has asked to remove this mail, so that it does not count as lost if it disappears."""
        self._forfeit.update(parcels)
        self.ledger.removed.update(parcel.name for parcel in parcels)

    def record_doubtful(self, parcels: list[Parcel]) -> None:
        """Record that moving this mail between relays was interrupted, so that it may be delivered twice."""
        self._in_flight.update(parcels)

    def record_removal(self, relay: SimulatedRelay, parcels: list[Parcel]) -> None:
        """Record that `queue remove` has reported success."""
        self._end(parcels)
        self._note_handed_on(relay, parcels)
        self._unwanted.update(dict.fromkeys(parcels, "an operator had removed it"))

    def count_attempt(self) -> None:
        """Count an attempt that begins."""
        self.ledger.attempts += 1

    def record_reply(self, client: str, hop: Hop, job: DeliveryJob, reply: Reply) -> None:
        """Record that a next hop has accepted a message."""
        parcels, sender = read_parcels(job.envelope, job.data), self._find_relay(client)
        self._note_handed_on(sender, parcels)
        if job.transfer is not None:
            self.ledger.transferred(job.transfer.trace, hop.name)
            if REPEAT in reply.text:
                self._check_repeat(sender, self._find_relay(hop.name), job.queue_id, parcels)
            return
        self._end(parcels)
        for parcel in () if is_report(job.envelope) else parcels:
            self._arrivals[parcel] += 1
            if self._arrivals[parcel] > 1 or parcel in self._unwanted:
                self._suspects[parcel] = self._unwanted.get(parcel, "it had arrived before")

    def record_refusals(self, client: str, hop: Hop, job: DeliveryJob, result: AttemptResult) -> None:
        """Record the negative replies of a next hop."""
        if hop.kind is HopKind.PEER:
            peer = self._find_relay(hop.name)
            defers = peer.settings.queue.copies_missing == "defer"
            if result.after_dot and defers and not peer.can_record:
                self._in_flight.update(read_parcels(job.envelope, job.data))  # a peer keeps what it could not copy
            return
        parcels = read_parcels(job.envelope, job.data)
        replies = result.replies if result.replies and not is_report(job.envelope) else [result.reply] * len(parcels)
        for parcel, reply in zip(parcels, replies, strict=False):
            if reply is not None and not reply.positive:
                self.deferred_at[parcel] = self._now()
                if is_report(job.envelope) and not reply.transient:  # a bounce that bounces is dropped
                    self._end([parcel])

    def record_doubt(self, hop: Hop, job: DeliveryJob) -> None:
        """Record that the reply to a final dot was lost."""
        parcels = read_parcels(job.envelope, job.data)
        self._in_flight.update(parcels)
        if hop.kind is not HopKind.PEER and parcels:
            self.ledger.unanswered[parcels[0].name] += 1

    # -- faults --------------------------------------------------------------------------------------------------------

    def record_fault(self) -> None:
        """Record that a fault is being injected now, so that the duplicates it may cause do not count as bugs.

        Every message that any relay has sent on in about the last second is allowed to arrive twice, because the relay
        may not have stored that fact yet.
        """
        for relay in self._relays.values():
            self._in_flight |= self.list_handed_on(relay, IN_FLIGHT_S + 4 * relay.disk.commit_s)

    def record_cut_off(self, relay: SimulatedRelay) -> None:
        """Record that `relay` has lost a link to another relay, so that the duplicates it may cause are excused.

        With `copies_takeover = "alone"` such a relay delivers the copies that it keeps. Their owner, if it still
        reaches a third relay, goes on delivering the same mail.
        """
        if relay.settings.queue.copies_takeover == "alone" and len(self._relays) > 2:
            self._in_flight |= relay.read_copies()

    def record_unreachable_keeper(self, owner: SimulatedRelay, keeper: SimulatedRelay) -> None:
        """Record that `owner` has tried to reach `keeper` for so long that it sends its mail without asking.

        If the keeper has taken over any mail, the mail that the owner still has may therefore arrive twice.
        """
        if keeper.counters.messages_taken_over:
            self._in_flight |= {item.parcel for item in owner.read_queue()}

    def record_lost_disk(self, relay: SimulatedRelay) -> None:
        """Record that the disk of a relay is about to be replaced."""
        queue, copies = {item.parcel for item in relay.read_queue()}, relay.read_copies()
        self.ledger.destroyed.update(parcel.name for parcel in queue | copies)
        self._forfeit |= (queue | copies) & self._on_lost_disk
        if not relay.has_keeper:
            self._forfeit |= queue
        self._on_lost_disk |= queue | copies
        if relay.counters.takeovers or relay.counters.messages_taken_over:  # only this disk could tell their owner
            self._in_flight |= queue | self.list_handed_on(relay, float("inf"))

    def list_handed_on(self, relay: SimulatedRelay, within_s: float) -> set[Parcel]:
        """Return the mail that `relay` has sent to a next hop in the last `within_s` seconds in which it ran."""
        found, since = set[Parcel](), relay.last_ran_at - within_s
        for at, parcels in reversed(self._handed_on[relay.name]):
            if at < since:
                break
            found.update(parcels)
        return found

    def _note_handed_on(self, relay: SimulatedRelay, parcels: list[Parcel]) -> None:
        self._handed_on[relay.name].append((relay.now(), parcels))
        if not relay.can_record:
            self._in_flight.update(parcels)

    # -- checks --------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise InvariantError if accepted mail was lost, wrongly confirmed as a repeat, or delivered without excuse.

        Delivering a message twice, or after it was refused or removed, is excused only if it was in flight during a
        fault.
        """
        if self._broken is not None:
            raise self._broken
        if missing := self._find_missing(self.open):
            raise self._build_error("lost", "got 250, and is on no disk", missing)
        excused = self._in_flight.union(*self.restored.values()) if self._suspects else self._in_flight
        for parcel, reason in sorted(self._suspects.items()):
            if parcel not in excused:
                alike = [item for item, why in self._suspects.items() if why == reason and item not in excused]
                raise self._build_error("doubled", f"has arrived although {reason}", alike)

    def list_waiting(self) -> set[Parcel]:
        """Return the accepted mail that the relays have yet to deliver, except what is held for the operator."""
        stored = [item for relay in self._relays.values() for item in relay.read_queue()]
        held = {item.parcel for item in stored if item.state == DeliveryState.HELD or item.unroutable}
        moving = {item.parcel for item in stored if item.state != DeliveryState.HELD and not item.unroutable}
        return (self.open - self._forfeit - held) | moving

    def build_stuck_error(self, parcels: Collection[Parcel]) -> InvariantError:
        """Return the error for mail that is not delivered although all faults have ended."""
        first = min(parcels)
        places = [
            f"{item.state} at {relay.name}"
            for relay in self._relays.values()
            for item in relay.read_queue()
            if item.parcel == first
        ]
        places += [f"a copy at {relay.name}" for relay in self._relays.values() if first in relay.read_copies()]
        return self._build_error("stuck", f"still waits after all faults have ended ({', '.join(places)})", parcels)

    def _check_repeat(self, sender: SimulatedRelay, peer: SimulatedRelay, queue_id: str, parcels: list[Parcel]) -> None:
        missing = self._find_missing(self.open.intersection(parcels), ignored=(sender, queue_id))
        if missing and self._broken is None:
            text = f"is only at {sender.name}, and {peer.name} has answered that it already has it"
            self._broken = self._build_error("lost", text, missing)

    def _find_missing(self, wanted: set[Parcel], ignored: tuple[SimulatedRelay, str] | None = None) -> set[Parcel]:
        missing = wanted - self._forfeit - (+self.exported).keys()
        for relay in self._relays.values():
            if missing:
                missing -= {item.parcel for item in relay.read_queue() if (relay, item.queue_id) != ignored}
        for relay in self._relays.values():
            if missing:
                missing -= relay.read_copies()
        return missing

    def _build_error(self, invariant: str, text: str, parcels: Collection[Parcel]) -> InvariantError:
        first, *others = sorted(parcels)
        more = f" ({len(others)} more like it)" if others else ""
        return InvariantError(invariant, f"{invariant} at {self._now():.3f} s: {first} {text}{more}")

    def _end(self, parcels: Iterable[Parcel]) -> None:
        self._ended.update(parcels)
        self.open.difference_update(parcels)

    def _find_relay(self, node_id: str) -> SimulatedRelay:
        if node_id not in self._by_id:
            self._by_id = {relay.node_id: relay for relay in self._relays.values()}
        return self._by_id[node_id]
