"""`Restriction`, which says where a delivery may go. It does no I/O.

`dispatch.restrict` decides it before the mail is stored, copied or transferred. Whatever moves mail only carries it.
"""

from router.binding import Binding
from router.policy import ANY_WAY, RoutePolicy
from router.value import value


@value
class Restriction:
    """The rules that follow a delivery to every node. They are stored as its `policy` and its `wait.binding`."""

    policy: RoutePolicy = ANY_WAY
    """What its exits and nodes must be like."""
    binding: Binding | None = None
    """Its only exits, or None if it may take those of its route at any node."""


UNRESTRICTED = Restriction()


def allow_the_same(one: Binding | None, other: Binding | None) -> bool:
    """Return True if two bindings differ at most in the order of their exits."""
    if one is None or other is None:
        return one is other
    is_awaiting_the_same = (one.awaits, one.needs) == (other.awaits, other.needs)
    return is_awaiting_the_same and (set(one.exits), one.avoided) == (set(other.exits), other.avoided)
