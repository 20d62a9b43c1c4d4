"""What DNS answers, as values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.client.dane import Tlsa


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
