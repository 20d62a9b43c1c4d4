"""Defines `Terms`, which the operator sets for an exit, and converts them to and from an advertised link.

The terms travel as one value from the configuration to the link, its arcs and the routes' policies. A new term needs a
field here. If other nodes must know it, it also needs a line in each conversion and a field of `LinkState`.
"""

import math
from dataclasses import dataclass, replace

from gossip.linkstate import LinkState, TlsLevel

PPM = 1_000_000


@dataclass(frozen=True, slots=True)
class Terms:
    """What the operator has said about an exit: which mail it may carry, and how much of it."""

    tags: tuple[str, ...] = ()
    """The operator's labels, sorted."""
    tls: TlsLevel = TlsLevel.NONE
    """The encryption that the exit guarantees."""
    size_bytes_max: int = 0
    """The largest message that the exit accepts; 0 for no limit."""
    cost: int = 0
    """Exits with a lower cost are used first. Those with the same cost form a tier."""
    share: float = 0.0
    """The part of the mail of each of its routes that the exit gets at least, whatever its cost."""
    reserve: float = 0.0
    """The fraction by which the exit's weight in its tier, and its advertised capacity, are lowered.

    It is not advertised itself.
    """
    address: str = ""
    """What tells a smart host from other nodes' hosts of the same name (`router.binding`)."""
    provider: str = ""
    """The provider whose instructions in header fields a smart host obeys, if it is known."""


NO_TERMS = Terms()
"""The terms of a peer, and of an exit about which the operator has said nothing."""


def read_terms(link: LinkState) -> Terms:
    """Return the terms that a node advertises for a link."""
    return Terms(
        tags=link.tags,
        tls=link.tls,
        size_bytes_max=link.size_bytes_max,
        cost=link.cost,
        share=link.share_ppm / PPM,
        address=link.address,
        provider=link.provider,
    )


def add_terms(link: LinkState, terms: Terms) -> LinkState:
    """Return an advertised link with these terms."""
    return replace(
        link,
        tags=terms.tags,
        tls=terms.tls,
        size_bytes_max=terms.size_bytes_max,
        cost=terms.cost,
        share_ppm=math.ceil(PPM * terms.share),
        address=terms.address,
        provider=terms.provider,
    )
