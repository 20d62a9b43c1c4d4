"""The values that DNS lookups return."""

from dataclasses import dataclass
from typing import NamedTuple

from router.value import value

DOUBTFUL = "a denial by a resolver that does not know the root either"


class LookupFailed(Exception):
    """The resolver gave no usable answer, and the lookup can be tried again later."""


class BadName(LookupFailed):
    """A text cannot be looked up, because it is not a domain name."""


class MxRecord(NamedTuple):
    """One MX record of a domain."""

    preference: int
    host: str
    """The name of the MX host, with its final dot."""


@value
class DnsAnswer:
    """The answer to a query for one name and record type."""

    name: str
    """The name that was queried, without a final dot."""
    canonical: str
    """The name after following CNAME records."""
    records: Records = ()
    """The records of the requested type. Addresses, names and TXT records are given as text."""
    secure: bool = False
    exists: bool = True
    """False if the answer was NXDOMAIN."""
    certain: bool = True
    """Whether the lack of records can be trusted. It cannot if the resolver may be broken and deny every name."""


@dataclass(frozen=True, slots=True)
class Tlsa:
    """A TLSA record."""

    usage: int
    selector: int
    matching: int
    data: bytes

    def __str__(self) -> str:
        return f"{self.usage} {self.selector} {self.matching} {self.data.hex()[:16]}..."


Records = tuple[MxRecord | Tlsa | str, ...]
