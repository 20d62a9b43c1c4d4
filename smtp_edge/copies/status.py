"""What a relay shows of second copies to people and tools. Values only."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CopiesStatus:
    """Who keeps whose mail. Relays are given by name."""

    wanted: bool = False
    """True if the waiting mail of this relay should have a second copy."""
    keeper: str = ""
    """The relay that has copies of all waiting mail. If empty, some mail may have only one copy."""
    asks: bool = False
    """True while this relay sends no stored mail, because another relay may have taken it over."""
    owners: tuple[str, ...] = ()
    """Relays whose copies are here."""


NO_COPIES = CopiesStatus()
