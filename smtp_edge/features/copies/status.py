"""The status of queue replication on one relay, as the admin service and the command line show it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopiesStatus:
    """Which relay has second copies of this relay's mail, and whose copies this relay has. Relays are given by name."""

    wanted: bool = False
    """True if the waiting mail of this relay should have a second copy."""
    keeper: str = ""
    """The relay that has copies of all waiting mail. If empty, some mail may have only one copy."""
    asks: bool = False
    """True while this relay sends no stored mail, because another relay may have taken it over."""
    owners: tuple[str, ...] = ()
    """The names of the relays for which this relay keeps second copies."""


NO_COPIES = CopiesStatus()
