"""Defines the `[events]` section of node.toml, which names the HTTP endpoint for delivery events.

Events wait in the queue like mail. The section therefore stands for a sink, a smart host and a route (`EVENTS_CLASS`).
"""

from pathlib import Path
from typing import Annotated, Literal, get_args

from msgspec import Meta

from smtp_edge.config.values.section import Section
from smtp_edge.config.values.types import NodePatterns

DOMAIN = "events.0"
"""The domain to which queued events are addressed. DNS cannot hold it, so listeners refuse mail for it."""
CLIENT = "delivery events"
"""What a queue entry with events has in place of a client's address. Mail from outside can never have this value."""
EVENTS_PER_ENTRY = 50
"""Most events that are stored, routed and settled together."""
EventType = Literal["relayed", "delivered", "deferred", "failed", "held", "bounced", "complained"]


class EventSettings(Section):
    """[events]: an HTTP endpoint that gets a signed event when a recipient's mail leaves, waits or fails."""

    url: str = ""
    """The endpoint: https, or http to a loopback address. Empty = there are no events."""
    reached_by: NodePatterns = ()
    """The nodes that reach the endpoint, such as ["b1"]. At all others it is `elsewhere`. Empty = all nodes."""
    elsewhere: bool = False
    """If true, this node posts no events, and passes them to a node that does (docs/mesh.md)."""
    secret_file: Path | None = None
    """A file with the signing secret, which `url` requires: whsec_ and base64.

    With several lines, events are signed with each.

    Example: "events.secret"
    """
    allow_http: bool = False
    """If true, `url` may be http to any host, such as another container. Requests are then not encrypted."""
    user: str = ""
    """The name for basic authentication."""
    password_file: Path | None = None
    """A file with the password of `user`.

    Example: "events.password"
    """
    ca_file: Path | None = None
    """A PEM file with the CA of the endpoint.

    If absent: the CAs of this machine.
    Example: "events-ca.crt"
    """
    proxy: bool = False
    """If true, requests go through the proxy in `https_proxy` (docs/install.md#outgoing-proxies)."""
    types: Annotated[tuple[EventType, ...], Meta(min_length=1)] = get_args(EventType)
    """The kinds of event that are sent (docs/delivery-events.md)."""
    timeout_s: Annotated[float, Meta(gt=0, le=120)] = 15.0
    """The time limit of a request."""
    connections_max: Annotated[int, Meta(ge=1, le=1000)] = 20
    """Most requests at the same time."""
    batch_max: Annotated[int, Meta(ge=1, le=EVENTS_PER_ENTRY)] = 1
    """Most events in one request. Above 1, each request has a JSON array of events."""
    waiting_max: Annotated[int, Meta(ge=0)] = 0
    """New events are dropped while those of this many attempts wait. 0 = only the disk limits them."""
