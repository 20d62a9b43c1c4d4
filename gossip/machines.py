"""Names the machine of a member. A node with several workers is several members on one machine."""

from typing import Protocol


class Named(Protocol):
    """Any description of a member."""

    @property
    def name(self) -> str: ...

    @property
    def machine(self) -> str:
        """The name of a worker's node, and empty for a node without workers."""


def machine_name(member: Named) -> str:
    """Return the name by which the configuration knows a member, and with it all other workers of its machine."""
    return member.machine or member.name
