"""Keeps track of the links of one node that have running uploads, and of those whose lines are known to be narrow."""

from collections.abc import Mapping

from router.decision import HopKind
from router.links.bandwidth import BANDWIDTH_KEPT_S
from router.links.measured_link import MeasuredLink
from router.uploads import Progress, Upload

SHARED_UPLINK_RATIO = 0.7
"""Two smart hosts lie behind one uplink if the uploads to one leave the other less than this share of its bandwidth."""
SHARED_UPLINK_KEPT_S = 120.0
"""For how long that is believed. With a lower value, more mail overflows in vain to test it again."""


class UploadTracker:
    """Passes the uploads of one node to the lines of their links."""

    def __init__(self) -> None:
        self.busy: dict[MeasuredLink, None] = {}
        """The links with uploads, to be read only."""
        self.narrow: dict[MeasuredLink, None] = {}
        """The links whose bandwidth is known, or was a moment ago, to be read only."""
        self.former_bytes = 0
        """The mail data that links have carried which no longer exist."""
        self._links: dict[Upload, MeasuredLink] = {}

    def begin(self, link: MeasuredLink, size_bytes: int, now: float) -> Upload:
        """Record that an upload begins on a link. `end` must follow."""
        link.line.round_trip_s = min(link.line.round_trip_s, link.latency.round_trip_s)
        upload = link.line.begin(size_bytes, now)
        self._links[upload] = link
        self.busy[link] = None
        return upload

    def end(self, upload: Upload, now: float, *, is_accepted: bool) -> None:
        """Record that the attempt of an upload has ended."""
        link = self._links.pop(upload)
        link.line.end(upload, now, is_accepted=is_accepted)
        if not link.line.uploads:
            del self.busy[link]

    def observe(self, reports: Mapping[Upload, Progress], now: float) -> None:
        """Record the client's reports, which should come about ten times a second while any link is busy."""
        for link in self.busy:
            link.line.observe(reports, now)
            link.note_progress(now)
            if link.line.bandwidth:
                self.narrow[link] = None
        for link in self.busy:
            if link.line.measured_at == now and link.hop.kind is HopKind.SMART_HOST:
                self._detect_shared_uplink(link, now)

    def _detect_shared_uplink(self, link: MeasuredLink, now: float) -> None:
        """Compare the new bandwidth of a smart host's line with what it has had while the others were idle."""
        line = link.line
        hosts = [other for other in self.busy if other is not link and other.hop.kind is HopKind.SMART_HOST]
        sending = [other.hop for other in hosts if other.line.is_moving(now)]
        if not sending:
            line.bandwidth_alone = line.bandwidth
        elif line.bandwidth < SHARED_UPLINK_RATIO * line.bandwidth_alone:
            line.shares_uplink_with = (
                line.shares_uplink_with.union(sending) if now < line.shares_uplink_until else frozenset(sending)
            )
            line.shares_uplink_until = now + SHARED_UPLINK_KEPT_S

    def forget_old(self, now: float) -> None:
        """Forget the bandwidths that have not been measured for long."""
        for link in list(self.narrow):
            if now - link.line.measured_at > BANDWIDTH_KEPT_S:
                link.line.forget_bandwidth()
            if not link.line.bandwidth:
                del self.narrow[link]
