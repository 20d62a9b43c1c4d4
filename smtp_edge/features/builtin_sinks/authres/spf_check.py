"""Checks SPF (RFC 7208) with the pyspf library, using this sink's DNS client and deadline.

If the envelope sender is empty, as in a bounce, the HELO domain is checked instead (section 2.4).
"""

import ipaddress

import spf
import structlog

from router.addresses import canonical_domain
from smtp_edge.base.dns.answer import LookupFailed, MxRecord
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.features.builtin_sinks.authres.lookups import Lookups
from smtp_edge.features.builtin_sinks.authres.results import (
    FAIL,
    NEUTRAL,
    NONE,
    PASS,
    PERMERROR,
    TEMPERROR,
    MethodResult,
)

log = structlog.get_logger()

KNOWN = (PASS, FAIL, NONE, NEUTRAL, TEMPERROR, PERMERROR, "softfail")


class SpfQuery(spf.query):  # type: ignore[misc]
    """A pyspf query for one message that uses `Lookups` for DNS."""

    def __init__(self, lookups: Lookups, address: str, sender: str, helo: str, receiver: str) -> None:
        super().__init__(i=address, s=sender, h=helo, receiver=receiver)
        if sender:  # the library splits at the first @, which can be in a quoted local part
            self.l, _, self.o = sender.rpartition("@")
            self.d = self.o
        self._lookups = lookups

    def dns(self, name: str, qtype: str, cnames: object = None, ignore_void: bool = False) -> list[object]:
        """Answer a DNS query for pyspf. Raises spf.TempError or spf.PermError."""
        name = str(name).rstrip(".")
        if not name:
            return []
        try:
            records = [_as_pyspf(record, qtype) for record in self._lookups.ask(name, qtype)]
        except LookupFailed as error:
            raise spf.TempError(str(error)) from None
        if not records and not ignore_void:
            self.void_lookups += 1
            if self.void_lookups > spf.MAX_VOID_LOOKUPS:
                raise spf.PermError(f"more than {spf.MAX_VOID_LOOKUPS} names that are not there")
        return records


def check_spf(lookups: Lookups, address: str, sender: str, helo: str, receiver: str) -> MethodResult:
    """Check whether the client at `address` may send mail for `sender`. Blocks on DNS queries."""
    name, domain = ("smtp.mailfrom", sender.rpartition("@")[2]) if sender else ("smtp.helo", helo)
    domain = canonical_domain(domain)
    properties = ((name, domain),)  # SPF says nothing about the local part (RFC 8601 section 2.7.2)
    if "." not in domain or domain.startswith("["):
        return MethodResult("spf", NONE, properties)
    try:
        ipaddress.ip_address(address)
    except ValueError:
        return MethodResult("spf", NONE, properties, "the client has no address")
    whole = f"{sender.rpartition('@')[0]}@{domain}" if sender else ""
    try:
        result, _, _ = SpfQuery(lookups, address, whole, canonical_domain(helo) or "unknown", receiver).check()
    except Exception as error:  # the library may crash on invalid records
        # Event authres.spf_failed: A domain's SPF record could not be evaluated.
        log.info("authres.spf_failed", domain=domain, reason=describe_error(error)[:200])
        result = PERMERROR
    return MethodResult("spf", result if result in KNOWN else PERMERROR, properties, domain=domain)


def _as_pyspf(record: object, kind: str) -> object:
    """Convert a record to the form that pyspf expects."""
    if isinstance(record, MxRecord):
        return record.preference, record.host.rstrip(".")
    return (str(record).encode(),) if kind in ("TXT", "SPF") else str(record).rstrip(".")
