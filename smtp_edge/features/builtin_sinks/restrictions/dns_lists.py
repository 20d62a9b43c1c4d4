"""Names a DNS block list or allow list, and decides which of its answers mean that something is listed (RFC 5782)."""

import re
from dataclasses import dataclass

from smtp_edge.base.dns.client_names import is_hostname
from smtp_edge.config.values.networks import parse_address

ERROR_PREFIX = "127.255.255."
"""The start of the addresses with which lists report a problem with the query, such as an exceeded quota."""
_OCTET = r"(\d{1,3}|\[\d{1,3}(?:\.\.\d{1,3})?(?:;\d{1,3}(?:\.\.\d{1,3})?)*\])"
_FILTER = re.compile(r"\.".join([_OCTET] * 4), re.ASCII)


@dataclass(frozen=True, slots=True)
class DnsList:
    """The zone of a list, and for each octet of an answer the values that count."""

    zone: str
    octets: tuple[frozenset[int], ...]

    @classmethod
    def parse(cls, text: str) -> DnsList:
        """Parse `zone` or `zone=127.0.0.[2..4;10]`. Raises ValueError.

        Without a filter only answers in 127.0.0.0/8 count, because an expired list may answer with a web server.
        """
        zone, equals, pattern = text.partition("=")
        match = _FILTER.fullmatch(pattern if equals else "127.[0..255].[0..255].[0..255]")
        octets = tuple(map(_parse_octet, match.groups())) if match else ()
        are_in_range = all(values and max(values) <= 255 for values in octets)
        if not (is_hostname(zone) and octets and are_in_range):
            raise ValueError(f"{text!r} is not a DNS list such as list.example or list.example=127.0.0.[2..11]")
        return cls(zone.rstrip(".").lower(), octets)

    @property
    def public_name(self) -> str:
        """The zone without a first label that looks like a subscriber's key, for replies and the log."""
        first, _, rest = self.zone.partition(".")
        return rest if len(first) >= 20 else self.zone

    def is_listing(self, answer: str) -> bool:
        """Return True if the IPv4 address with which the list has answered counts as a listing."""
        matches = all(int(octet) in values for octet, values in zip(answer.split("."), self.octets, strict=True))
        return matches and not answer.startswith(ERROR_PREFIX)


def reverse_address(address: str) -> str:
    """Return an IP address in the reversed form of DNS block lists, such as `1.2.0.192`, or "" for other text."""
    parsed = parse_address(address)
    return "" if parsed is None else parsed.reverse_pointer.rsplit(".", 2)[0]


def _parse_octet(text: str) -> frozenset[int]:
    """Return the values that one octet of a filter allows, such as `7` or `[2..4;10]`."""
    ranges = (part.split("..") for part in text.strip("[]").split(";"))
    return frozenset(value for ends in ranges for value in range(int(ends[0]), int(ends[-1]) + 1))
