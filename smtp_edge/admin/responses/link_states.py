"""Gives advertised links the states of the routing table. This module does no I/O.

A link is advertised as up while its host answers, also if the host hangs, is late or has no quota left.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gossip.linkstate import LinkState, LinkStatus, NodeRecord, Snapshot
from router.decision import HopState
from smtp_edge.admin.responses.convert import convert_link
from smtp_edge.admin.wording import NO_NEWS
from smtp_edge.node.evidence_exchange import drop_outdated
from smtpmesh.admin.v1 import admin_pb2 as pb

OF_ALL_NODES = (HopState.LATE, HopState.SET_ASIDE, HopState.OUT_OF_QUOTA)
MET_BY_MAIL = (HopState.REFUSING, HopState.HANGING)
"""A node that has sent a host no mail may not have noticed these."""


@dataclass(frozen=True, slots=True)
class LinkStates:
    """What the node `node_id` knows about the links of all nodes."""

    node_id: str
    snapshot: Snapshot
    states: Mapping[str, str]
    """The states of its own smart hosts, by hop id."""
    faults: Mapping[str, str]
    """The faults that it advertises, by hop id."""

    def convert(self, origin: NodeRecord, link: LinkState, names: Mapping[str, str]) -> pb.Link:
        """Convert a link that `origin` advertises, with its condition. `names` maps node ids to names."""
        shown = convert_link(origin, link, names)
        shown.condition = self._find_state(origin, link) or shown.state
        return shown

    def _find_state(self, origin: NodeRecord, link: LinkState) -> str:
        """Return the state of a link, or an empty string if only the advertised one is known."""
        if origin.node_id in self.snapshot.away:
            return NO_NEWS
        state_here = self.states.get(link.hop, "")
        has_same_fault = link.fault and link.fault == self.faults.get(link.hop)
        if origin.node_id == self.node_id or has_same_fault:
            return state_here
        if link.status is not LinkStatus.UP:
            return ""
        if drop_outdated(origin, link).hang is not None:
            return HopState.HANGING
        is_untested = not link.samples and not link.refusals
        if is_untested and state_here in MET_BY_MAIL:
            return HopState.UNKNOWN
        return state_here if state_here in OF_ALL_NODES else ""
