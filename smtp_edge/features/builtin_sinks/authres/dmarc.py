"""Finds a domain's DMARC policy, and checks whether SPF or DKIM passed for the From domain (RFC 7489).

A DMARC record without a valid policy is an error, unless the record requests reports, in which case its policy is
`none`. Of RFC 9989, the test mode is followed; docs/rfc.md lists what is not. This module does no I/O itself.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from smtp_edge.features.builtin_sinks.authres.results import FAIL, NONE, PASS, PERMERROR, TEMPERROR, MethodResult

POLICIES = ("none", "quarantine", "reject")
WHILE_TESTING = {"none": "none", "quarantine": "none", "reject": "quarantine"}
"""The policy that applies in place of the published one if the record has `t=y` (RFC 9989 section 4.7)."""
RECORD_BYTES_MAX = 4096
_VERSION = re.compile(rb"[ \t]*[Vv][ \t]*=[ \t]*DMARC1[ \t]*")


class BadRecord(ValueError):
    """A DMARC record has no valid policy."""


@dataclass(frozen=True, slots=True)
class DmarcPolicy:
    """What a domain's DMARC record asks of receivers."""

    policy: str = "none"
    subdomains: str = "none"
    strict_dkim: bool = False
    strict_spf: bool = False
    percent: int = 100
    """The percentage of failing mail that the policy applies to. The rest gets the next weaker policy."""


def parse_record(record: bytes) -> DmarcPolicy:
    """Parse a DMARC record, ignoring unknown and invalid tags (RFC 7489 section 6.3). Raises BadRecord."""
    pairs = [part.partition("=") for part in record[:RECORD_BYTES_MAX].decode("ascii", "replace").split(";")]
    tags = {name.strip().lower(): value.strip() for name, _, value in reversed(pairs)}
    lower = {name: value.lower() for name, value in tags.items()}
    policy = lower.get("p", "")
    subdomains = lower.get("sp", policy)
    if policy not in POLICIES or subdomains not in POLICIES:
        if not lower.get("rua", "").startswith("mailto:"):
            raise BadRecord("it has no policy")
        policy = "none"
        subdomains = "none"
    if lower.get("t") == "y":
        policy = WHILE_TESTING[policy]
        subdomains = WHILE_TESTING[subdomains]
    percent = tags.get("pct", "")
    return DmarcPolicy(
        policy,
        subdomains,
        lower.get("adkim") == "s",
        lower.get("aspf") == "s",
        min(int(percent), 100) if percent.isascii() and percent.isdecimal() and len(percent) < 4 else 100,
    )


def find_policy(
    domain: str, text: Callable[[str], Sequence[bytes]], organizational: Callable[[str], str]
) -> DmarcPolicy | None:
    """Return the DMARC policy of a domain or its organizational domain, or None (RFC 7489 section 6.6.3).

    `text` looks up TXT records. Raises BadRecord, and any exception that `text` raises.
    """
    for place in dict.fromkeys((domain, organizational(domain))):
        records = [record for record in text(f"_dmarc.{place}") if is_record(record)]
        if len(records) > 1:
            return None
        if records:
            published = parse_record(records[0])
            if place == domain:
                return published
            return DmarcPolicy(
                published.subdomains,
                published.subdomains,
                published.strict_dkim,
                published.strict_spf,
                published.percent,
            )
    return None


def is_record(record: bytes) -> bool:
    """Return True if a TXT record begins with the DMARC version tag (RFC 7489 section 6.4)."""
    return _VERSION.fullmatch(record.partition(b";")[0]) is not None


def judge(
    domain: str,
    policy: DmarcPolicy,
    spf: MethodResult,
    dkim: Sequence[MethodResult],
    organizational: Callable[[str], str],
) -> MethodResult:
    """Compute the DMARC result for the From domain `domain` from the SPF and DKIM results.

    One passed check is enough if its domain is aligned with the From domain (RFC 7489 section 4.2). Otherwise a
    temporary error in an aligned check gives `temperror`, because that check might have passed.
    """

    def is_aligned(other: str, strict: bool) -> bool:
        if strict or not other:
            return other == domain
        return organizational(other) == organizational(domain)

    aligned = [spf] if is_aligned(spf.domain, policy.strict_spf) else []
    aligned += [signature for signature in dkim if is_aligned(signature.domain, policy.strict_dkim)]
    results = {check.result for check in aligned}
    if PASS in results:
        result = PASS
    elif TEMPERROR in results:
        result = TEMPERROR
    else:
        result = FAIL
    return build(domain, result, policy.policy)


def build(domain: str, result: str, policy: str = "", reason: str = "") -> MethodResult:
    """Build the DMARC entry of an Authentication-Results header for an author's domain."""
    assert result in (PASS, FAIL, NONE, TEMPERROR, PERMERROR)
    properties = (("header.from", domain), ("policy.dmarc", policy if result == FAIL else ""))
    return MethodResult("dmarc", result, properties, reason or (f"p={policy}" if policy else ""), domain)
