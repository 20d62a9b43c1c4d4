"""Defines the marks with which a key's annotation states its properties.

    helo: Annotated[Hostname, Mark.SMTP_ONLY, Mark.OF_THIS_MACHINE] = ""

Code that treats such keys alike gets their names from `section.list_marked`.
"""

import enum


class Mark(enum.Enum):
    """A property of a configuration key."""

    SMTP_ONLY = enum.auto()
    """A key of a smart host that is refused if its `protocol` is a provider's API."""
    API_ONLY = enum.auto()
    """A key of a smart host that is refused unless its `protocol` is an API whose preset names it."""
    LOGIN = enum.auto()
    """A key of a smart host that SMTP takes, and those APIs whose presets name it."""
    LOCAL_SERVER = enum.auto()
    """A key that makes a smart host reachable from its own machine only."""
    OF_THIS_MACHINE = enum.auto()
    """A key with an address or name of one machine. It is not copied to other nodes."""
    INHERITED = enum.auto()
    """A key of a listener that a joining node copies as it is."""
    RESTRICTS_RELAYING = enum.auto()
    """A key of a listener that cannot be copied, and that restricts who in `allow_networks` may relay."""
