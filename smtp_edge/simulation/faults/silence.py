"""The invariant that `health` is never OK while mail is stuck. It is checked while the faults last.

Mail is stuck if it has been due at a relay that runs, or stored at a relay that is down, for `STUCK_S`. The mail is
read from the disks, and only the findings come from the relays.
"""

from collections.abc import Iterator, Mapping

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.simulation.faults.audit import Audit, InvariantError
from smtp_edge.simulation.faults.excuses import Disks
from smtp_edge.simulation.faults.stranding import is_put_off
from smtp_edge.simulation.health import check_health
from smtp_edge.simulation.machine.contents import Content, StoredParcel
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.smtp.message import Parcel

STUCK_S = 45.0
"""Mail may wait 30 s for a relay that was stopped or for the answer of a keeper, and findings need some seconds."""
SILENT_S = 6.0
"""How long `health` may be OK beside such mail. When a fault ends, its finding may end before the mail has left."""


class SilenceWatch:
    """Times how long each message has stood still at each relay, and asks the running relays for their findings."""

    def __init__(self, relays: Mapping[str, SimulatedRelay], audit: Audit) -> None:
        self._relays = relays
        self._audit = audit
        self._since: dict[tuple[str, Parcel], float] = {}
        self._reported_at = 0.0
        """The last time at which no mail was stuck, or `health` was not OK."""

    async def check(self, disks: Disks, now: float) -> None:
        """Raise InvariantError if mail has been stuck for `SILENT_S` while the relays that run have no finding."""
        before = self._since
        self._since = {
            (name, parcel): max(before.get((name, parcel), now), self._audit.deferred_at.get(parcel, 0.0))
            for name, parcel in self._list_standing(disks)
        }
        stuck = sorted(key for key, since in self._since.items() if now - since > STUCK_S)
        running = [relay for relay in self._relays.values() if _answers(relay)]
        if not stuck or not running or any(map(reports_stuck_mail, await check_health(running))):
            self._reported_at = now
        elif now - self._reported_at > SILENT_S:
            name, parcel = stuck[0]
            text = f"{parcel} has stood still at {name} since {self._since[name, parcel]:.3f} s, and health is OK"
            raise InvariantError("silent", f"silent at {now:.3f} s: {text}")

    def _list_standing(self, disks: Disks) -> Iterator[tuple[str, Parcel]]:
        """Yield the undelivered mail that no hold or retry time explains, each with the name of its relay."""
        running = [item for relay in filter(_answers, disks) for item in disks[relay]]
        queued = {item.parcel for item in running if not item.is_copy}
        for relay, items in disks.items():
            mail = [item for item in items if self._is_undelivered(item)]
            if not _answers(relay):
                yield from ((relay.name, item.parcel) for item in mail if item.parcel not in queued)
            elif mail:
                later = {claim.key for claim in relay.unfinished() if is_put_off(relay, claim)}
                yield from ((relay.name, item.parcel) for item in mail if (item.queue_id, item.copy) not in later)

    def _is_undelivered(self, item: StoredParcel) -> bool:
        """Return True for mail in a queue that has no hold, and has not arrived anywhere."""
        is_queued = item.content is Content.MAIL and not item.is_copy
        return is_queued and not item.holds and item.parcel in self._audit.open


def reports_stuck_mail(finding: Finding) -> bool:
    """Return True if a finding tells an operator that mail is stuck. Of the notes, only that of a stop does."""
    return bool(finding.level) or finding.cause == Cause.SENDER_STOPPED


def _answers(relay: SimulatedRelay) -> bool:
    return relay.alive and not relay.process.frozen
