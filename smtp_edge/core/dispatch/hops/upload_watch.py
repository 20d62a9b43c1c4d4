"""Tells the router of the uploads that begin and end, and passes on the client's reports of their progress."""

import asyncio
from collections.abc import Callable, Sequence

from router.decision import ACCEPTED, RoutingChanges
from router.engine import RoutingEngine
from smtp_edge.core.dispatch.waiting_delivery import Attempt
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.delivery_client import DeliveryClient

REPORT_S = 0.1
"""The time between two reports while any upload runs. With a higher value, a line waits longer for its next message."""


class UploadWatch:
    """Connects the uploads of the SMTP client with the lines of the router. `act` receives the router's changes."""

    def __init__(
        self,
        engine: RoutingEngine,
        client: DeliveryClient,
        now: Callable[[], float],
        act: Callable[[RoutingChanges], None],
    ) -> None:
        self._engine = engine
        self._client = client
        self._now = now
        self._act = act
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, attempt: Attempt, target: DeliveryTarget) -> None:
        """Give the attempt of a large message its upload, unless the client cannot measure it."""
        link = self._engine.link(attempt.hop)
        if link is None or target.sink or not self._client.measures_uploads(target):
            return
        attempt.upload = self._engine.uploads.begin(link, attempt.part.entry.data.size_bytes, attempt.began)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REPORT_S, self._report)

    def end(self, attempts: Sequence[Attempt], now: float) -> None:
        """End the uploads of some attempts at one hop, and count the bytes of the other mail that it has accepted."""
        unmeasured_bytes = 0
        for attempt in attempts:
            is_accepted = attempt.result.kind is ACCEPTED
            if attempt.upload is not None:
                self._engine.uploads.end(attempt.upload, now, is_accepted=is_accepted)
            elif is_accepted:
                unmeasured_bytes += attempt.part.entry.data.size_bytes
        if unmeasured_bytes and (link := self._engine.link(attempts[0].hop)) is not None:
            link.line.note_carried(unmeasured_bytes, now)

    def count_room(self, target: DeliveryTarget) -> float:
        """Return how many more bytes the line to a hop takes without filling."""
        link = self._engine.link(target.hop)
        return link.line.allowance_bytes - link.line.waiting_bytes if link is not None else 0.0

    def stop(self) -> None:
        """Pass on no reports until the next upload begins."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _report(self) -> None:
        self._timer = None
        if self._engine.uploads.busy:
            self._timer = asyncio.get_running_loop().call_later(REPORT_S, self._report)
            self._act(self._engine.note_progress(self._client.measure_uploads(), self._now()))
