"""Defines the list of exits to which a message is bound, and decides at which other nodes each of them is sought.

The first node knows why some mail may use only certain hosts: it has the sink, or knows the login. Later nodes do not,
so the list travels with the message, and they use no other exit.

One name can mean another server at each node, so the list has each host's address (`Terms.address`):

    at this node, the host is            it is sought at
    not defined, or `elsewhere`          every node that has it
    on loopback, a socket or a store     no other node
    a webhook that is not on loopback    the nodes at which it has the same URL
    any other server                     the nodes at which it has the same address
"""

from dataclasses import replace

from router.value import value

ANY_ADDRESS = ""
"""The address of a host that this node does not define, and of MX hosts, which are the same for all nodes."""
LOCAL = "local"
"""The address of a host that is part of its node's machine."""
SINK = "sink "
ROUTE = "route "
"""The prefixes of the names in `Binding.needs`."""


@value
class BoundExit:
    """An exit that a message may use, at the nodes where it has this address."""

    hop_id: str
    address: str = ANY_ADDRESS

    def matches(self, address: str) -> bool:
        """Return True if a node's host of this name, which has `address` there, is the one that is meant."""
        return self.address in (ANY_ADDRESS, address)


@value
class Binding:
    """The only exits by which a message may leave. It is stored and transferred, so its field names must not change."""

    exits: tuple[BoundExit, ...]
    is_ordered: bool = True
    """True if the first exit that is open takes the message. Otherwise costs and weights decide, as in a route."""
    provider: str = ""
    """The provider for which the message has instructions in its header, if that is why it is bound."""
    avoided: tuple[str, ...] = ()
    """The ids of the exits that sinks have avoided, if nothing else binds the message. `exits` has the others."""
    awaits: str = ""
    """While the sinks have not decided, and so there are no exits, a digest of the node's sinks and routes."""
    needs: tuple[str, ...] = ()
    """With `awaits`, those that have a say, as in `sink hours`. Any node that has them may decide."""
    by_recipient: bool = False
    """True if the exits only say where the recipients are, and so do not restrict a report about the message."""

    @property
    def hop_ids(self) -> tuple[str, ...]:
        return tuple(bound.hop_id for bound in self.exits)

    @property
    def is_final(self) -> bool:
        """True if another node's sinks have no say about the mail. They have one if hosts were only avoided."""
        return not self.avoided

    def allows(self, hop_id: str, address: str) -> bool:
        """Return True if the message may use a link to an exit that has `address` at the link's node."""
        return any(bound.hop_id == hop_id and bound.matches(address) for bound in self.exits)

    def without_local(self) -> Binding:
        """Return the list for other nodes, which lacks the hosts that are part of this machine."""
        return replace(self, exits=tuple(bound for bound in self.exits if bound.address != LOCAL))


@value
class RouteHosts:
    """The hosts of a route that does not catch all mail. They bind its mail at a node that lacks the route."""

    name: str
    conditions: str
    """A digest of what selects the route's mail, by which a node recognises the route under another name."""
    binding: Binding
