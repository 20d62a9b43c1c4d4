"""Takes a node's reports of mail that exits have refused or accepted, which begin and end suspensions."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from router.choice.views import exit_paths
from router.choice.views.class_views import ClassViews
from router.decision import NO_CHANGES, Hop, RoutingChanges
from router.health.blocks import Block
from router.health.evidence import CONFIRM_S
from router.health.streaks import Refusal, is_persistent
from router.health.suspensions import WAKE_AFTER_S, EnvelopeKey, Suspensions, get_class_key
from router.health.unconfirmed import RetryDecision
from router.links.adjacency import Adjacency
from router.links.cluster_limits import ClusterLimits
from router.reading import About


class RefusalReports:
    """Passes the reports on to the suspensions, with what the routes and links add, and keeps the views up to date."""

    def __init__(
        self, suspensions: Suspensions, views: ClassViews, adjacency: Adjacency, limits: ClusterLimits
    ) -> None:
        self._suspensions = suspensions
        self._views = views
        self._adjacency = adjacency
        self._limits = limits

    def begin_test(self, hop: Hop, class_id: str, mail: EnvelopeKey, now: float) -> RoutingChanges:
        """Record that a hop, which may be suspended, is sent a message that it has not refused before."""
        send_interval_s = self._limits.find_scarce_turn_s(hop, now)
        return self._forget_changed(
            self._suspensions.note_new_attempt(hop, class_id, mail, now, send_interval_s), class_id
        )

    def begin_retry(self, hop: Hop, class_id: str, sender: str, now: float) -> None:
        """Record that a hop, which may be suspended, is sent a message that it has refused before."""
        self._suspensions.begin_retry(hop, class_id, sender, now)

    def decide_retry(self, hop: Hop, class_id: str, refusal: Refusal, now: float) -> RetryDecision:
        """Decide whether a message that waits after an unconfirmed refusal is retried at that smart host now."""
        return self._suspensions.decide_retry(hop, class_id, refusal, now)

    def note_refused(
        self, hop: Hop, class_id: str, refusal: Refusal, now: float, named: Sequence[Hop] = ()
    ) -> RoutingChanges:
        """Record that a smart host has refused a message. Most 4yz replies count only if the mail has another exit.

        Enough refusals in a row suspend the host for the class or the sender. `named` are the hops that a `route`
        sink has chosen for the message.

        A 4yz reply that blames the sender counts at the only exit too, so that the sender's next success wakes its
        mail. The gate waives such a suspension for the last exit, so it keeps no mail back. One that blames the
        recipient counts there as well, to tell a full mailbox from a host that defers everybody.
        """
        view = self._views.get(class_id, now)
        is_about_address = refusal.reading.about is About.ADDRESS  # this node's IP address; peers have other ones
        has_other_address = is_about_address and any(link.hop.name in view.remote_exits for link in view.peers)
        exits = {hop, *exit_paths.list_route_exits(view), *named}
        has_other_exit = len(exits) > 1 or has_other_address
        blames_envelope = refusal.reading.about in (About.SENDER, About.RECIPIENT)
        if not (is_persistent(refusal.reading) or has_other_exit or blames_envelope):
            return NO_CHANGES
        record = self._suspensions.get_record(hop, class_id)
        if record is not None and record.all_mail.refused and (link := self._adjacency.get(hop)) is not None:
            record.all_mail.is_route_specific = link.ordinary_accepted_at > record.all_mail.since + CONFIRM_S
        return self._forget_changed(self._suspensions.note_refused(hop, class_id, refusal, now), class_id)

    def note_accepted(self, hop: Hop, class_id: str, mail: EnvelopeKey, began: float, now: float) -> RoutingChanges:
        """Record that a hop has accepted a message, sent at the time `began`, of a class that exits have refused."""
        has_waiting_mail = self._has_left_senders_mail(hop, class_id, mail.sender, now)
        changes = self._forget_changed(self._suspensions.note_accepted(hop, class_id, mail, began, now), class_id)
        return replace(changes, woken=(get_class_key(class_id),)) if has_waiting_mail else changes

    def _has_left_senders_mail(self, hop: Hop, class_id: str, sender: str, now: float) -> bool:
        """Return True if a host has deferred mail because of its sender, and the next retry of that mail is far off."""
        record = self._suspensions.get_record(hop, class_id)
        streak = record.addresses.get(sender) if record is not None else None
        if streak is None:
            return False
        deferred = [refusal for refusal in streak.refused.values() if not refusal.reading.permanent]
        return any(refusal.is_repeat or now - streak.since >= WAKE_AFTER_S for refusal in deferred)

    def forget_singled_out(self, hop: Hop, class_id: str, sender: str, now: float) -> list[RoutingChanges]:
        """Let other exits forget the messages that a hop has refused. Call this before `note_accepted`."""
        ended = self._suspensions.forget_singled_out(hop, class_id, sender, now)
        return [self._forget_changed(changes, class_id) for changes in ended]

    def note_refuted(self, hop: Hop, class_id: str, refusal: Refusal, now: float) -> RoutingChanges:
        """Record that a smart host has accepted a message which has waited after its unconfirmed `refusal`."""
        return self._suspensions.note_refuted(hop, class_id, refusal, now)

    def note_taken_elsewhere(
        self, refused_by: Collection[Hop], class_id: str, mail: EnvelopeKey, now: float
    ) -> RoutingChanges:
        """Record that another hop has accepted a message which these exits have just refused."""
        return self._forget_changed(self._suspensions.note_taken_elsewhere(refused_by, class_id, mail, now), class_id)

    def try_spend_failover_budget(self, hop: Hop, mail: EnvelopeKey) -> bool:
        """Count a message that leaves an exit after an unexplained refusal. Return False if too many have done so."""
        return self._suspensions.failover_budgets.spend(hop, mail.sender, mail.message)

    def forbid_moves(self, hop: Hop, sender: str) -> None:
        """Record that a sender's mail already had to stay with an exit before the node was started."""
        self._suspensions.failover_budgets.use_up(hop, sender)

    def set_blocks(self, blocks: Collection[Block], now: float) -> RoutingChanges:
        """Keep the mail of each of these domains from the exit that is blocked there, and end all other blocks."""
        self._suspensions.set_blocks(blocks, now)
        return RoutingChanges(routes_changed=True)

    def _forget_changed(self, changes: RoutingChanges, class_id: str) -> RoutingChanges:
        """Discard the cached view of a class if its routes have changed, and return `changes`."""
        if changes.routes_changed:
            self._views.invalidate_class(class_id)
        return changes
