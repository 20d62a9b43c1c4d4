"""Defines `Hang`, a rule by which a simulated server keeps a session open and does not answer one of its steps."""

import asyncio
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from router.reading import Step
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.envelope import Envelope
from smtp_edge.testing.faults import HangRule, HangStage

OPENING: dict[HangStage, Step] = {
    "greeting": Step.GREETING,
    "ehlo": Step.EHLO,
    "starttls": Step.STARTTLS,
    "auth": Step.AUTH,
}
"""The stages of opening a session, in order. Probes pass them too."""
ENVELOPE: dict[HangStage, Step] = {"mail": Step.MAIL, "rcpt": Step.RCPT, "data": Step.DATA}
HOST_STAGES: tuple[HangStage, ...] = (*OPENING, *ENVELOPE, "dot")
PEER_STAGES = tuple(stage for stage in HOST_STAGES if stage not in ("starttls", "auth"))


@dataclass(eq=False, kw_only=True)
class Hang(HangRule):
    """One hang of a host or relay. `Mesh.hang` describes the fields that are its arguments."""

    clients: Collection[str] = ()
    """The node ids of the relays whose sessions hang. If there are none, those of all relays do."""
    until: float = math.inf
    on_met: Callable[[], None] = lambda: None
    """Is called whenever a session begins to hang."""
    on_caught: Callable[[DeliveryJob], object] = lambda _job: None
    """Is called for each message whose final dot the server has read without keeping the message."""
    waiting: dict[asyncio.Future[bool], None] = field(default_factory=dict)
    """The sessions that get their answer when the hang ends."""

    def concerns(self, client: str, envelope: Envelope | None = None) -> bool:
        """Return True if a session of this relay may hang, with this message if it has one."""
        if self.clients and client not in self.clients:
            return False
        if envelope is None:
            return True
        return self.selects(envelope.sender, [to.address for to in envelope.recipients])

    def compute_silence_s(self, now: float) -> float:
        """Return the planned wait of a session that begins to hang at the mesh's time `now`."""
        return self.delay_s if self.delay_s < math.inf else self.until - now
