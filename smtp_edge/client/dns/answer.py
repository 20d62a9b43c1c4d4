"""What DNS answers, as values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class LookupFailed(Exception):
    """The resolver gave no usable answer now; `str()` is for people."""


class MxRecord(NamedTuple):
    """One exchanger of a domain."""

    preference: int
    host: str
    """With the final dot."""


@dataclass(frozen=True, slots=True)
class DnsAnswer:
    """What DNS says about a name and a type."""

    name: str
    """As asked, without the final dot."""
    canonical: str
    """After aliases (CNAME)."""
    records: tuple[MxRecord | Tlsa | str, ...] = ()
    """Of the type that was asked for. Addresses, names and TXT records are text."""
    secure: bool = False
    exists: bool = True
    """False: NXDOMAIN."""
    certain: bool = True
    """For NXDOMAIN: the resolver is to be believed about it."""


@dataclass(frozen=True, slots=True)
class Tlsa:
    """A TLSA record."""

    usage: int
    selector: int
    matching: int
    data: bytes

    def __str__(self) -> str:
        return f"{self.usage} {self.selector} {self.matching} {self.data.hex()[:16]}..."
