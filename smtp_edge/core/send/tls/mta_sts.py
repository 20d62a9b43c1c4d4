"""Parses the DNS records and policy files of MTA-STS (RFC 8461), and decides what a policy requires. No I/O.

Which policy applies to a domain:

policy in the cache        DNS record (TXT)            HTTPS           what counts from now on
none                       none, or no answer          -               no policy; asked again after a while
none                       a record                    a policy        the fetched one, for its max_age
none                       a record                    fails           no policy; asked again after a while
fresh                      the same id                 -               the cached one
fresh                      another id                  a policy        the fetched one
fresh                      another id                  fails           the cached one until it expires
fresh                      none, or no answer          -               the cached one until it expires
fresh, half of it over     any record                  a policy        the fetched one (refresh ahead)
expired                    as with none

Which sessions with an MX host the policy allows:

mode      host in `mx`   certificate                      session
enforce   yes            verified by an authority, name   allowed
enforce   yes            anything else, or no TLS         not with this host: another, or later (4.7.5)
enforce   no             any                              not with this host
testing   any            any                              allowed, what enforce would have refused goes to the log
none      any            any                              allowed, as without a policy
"""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from smtp_edge.base.monitoring.error_text import describe_error

MAX_AGE_S_MAX = 31_557_600
"""The largest max_age, about a year (RFC 8461 section 3.2)."""
POLICY_BYTES_MAX = 64 * 1024
MX_PATTERNS_MAX = 500
CHECK_S = 600.0
"""Seconds between two checks of the TXT record that announces a domain's MTA-STS policy, while mail goes there."""
ABSENT_S = 300.0
"""Seconds before a domain is checked again if it has no MTA-STS policy or the fetch failed (RFC 8461 5.1)."""

_ID = re.compile(r"[A-Za-z0-9]{1,32}")
_HOST = re.compile(r"(?:\*\.)?[a-z0-9_](?:[a-z0-9_-]*)(?:\.[a-z0-9_][a-z0-9_-]*)*")
_FIELD = re.compile(r"([A-Za-z0-9][A-Za-z0-9_.-]{0,31}):[ \t]*(.*)")


class FetchFailed(Exception):
    """A policy could not be fetched. The message gives the reason."""


class PolicyError(ValueError):
    """The policy that a domain published is invalid. The message gives the reason without quoting the policy."""


class Mode(enum.StrEnum):
    """The `mode` field of an MTA-STS policy, which says whether the policy is enforced."""

    ENFORCE = "enforce"
    TESTING = "testing"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class MtaStsPolicy:
    """The MTA-STS policy that a domain has published: its mode, its permitted MX hosts and its lifetime."""

    mode: Mode
    mx: tuple[str, ...]
    max_age_s: int


@dataclass(frozen=True, slots=True)
class CachedPolicy:
    """A domain's MTA-STS policy, with the times at which it was fetched and last checked for changes."""

    policy: MtaStsPolicy
    record_id: str
    fetched_at: datetime
    checked_at: datetime
    """When the TXT record was last looked up without finding a new policy."""

    def is_fresh(self, at: datetime) -> bool:
        """Return True if the policy's max_age has not passed."""
        return at < self.fetched_at + timedelta(seconds=self.policy.max_age_s)

    def wants_check(self, at: datetime) -> bool:
        """Return True if the domain's TXT record should be looked up again."""
        return at >= self.checked_at + timedelta(seconds=min(CHECK_S, self.policy.max_age_s / 2))

    def wants_refresh(self, at: datetime) -> bool:
        """Return True if half of max_age has passed, so that the policy is fetched even if its id is unchanged."""
        return at >= self.fetched_at + timedelta(seconds=self.policy.max_age_s / 2)


def parse_record(texts: Sequence[str]) -> str | None:
    """Return the id in the TXT records of `_mta-sts.DOMAIN`, or None unless there is exactly one valid record."""
    ours = [text for text in texts if re.match(r"v=STSv1\s*(;|$)", text)]
    if len(ours) != 1:
        return None
    record_id = ""
    for part in ours[0].split(";"):
        key, _, value = part.strip().partition("=")
        if key == "id":
            record_id = value.strip()
    return record_id if _ID.fullmatch(record_id) else None


def parse_policy(body: bytes) -> MtaStsPolicy:
    """Parse a policy file (section 3.2). Raises PolicyError.

    Unknown fields are ignored. If a field other than `mx` is repeated, the first one counts.
    """
    if len(body) > POLICY_BYTES_MAX:
        raise PolicyError("the policy is too large")
    try:
        lines = body.decode("utf-8").replace("\r\n", "\n").split("\n")
    except UnicodeDecodeError:
        raise PolicyError("the policy is not UTF-8") from None
    fields: dict[str, str] = {}
    patterns: list[str] = []
    for line in lines:
        if not line.strip():
            continue
        match = _FIELD.fullmatch(line.rstrip(" \t"))
        if match is None:
            raise PolicyError("a line of the policy is no field")
        if match[1] == "mx":
            patterns.append(match[2].lower().rstrip("."))
        else:
            fields.setdefault(match[1], match[2])
    return _build_policy(fields, patterns)


def _build_policy(fields: dict[str, str], patterns: list[str]) -> MtaStsPolicy:
    if fields.get("version") != "STSv1":
        raise PolicyError("the policy's version is not STSv1")
    if fields.get("mode") not in set(Mode):
        raise PolicyError("the policy has no known mode")
    age = fields.get("max_age", "")
    if not (age.isascii() and age.isdigit() and len(age) <= 10):
        raise PolicyError("the policy has no max_age")
    mode = Mode(fields["mode"])
    if len(patterns) > MX_PATTERNS_MAX or not all(_HOST.fullmatch(pattern) for pattern in patterns):
        raise PolicyError("the policy names what is no host")
    if not patterns and mode is not Mode.NONE:
        raise PolicyError("the policy names no mx")
    return MtaStsPolicy(mode, tuple(patterns), min(int(age), MAX_AGE_S_MAX))


def permits_host(policy: MtaStsPolicy, host: str) -> bool:
    """Return True if the policy lists an MX host. `*.` matches exactly one label (section 4.1)."""
    name = host.lower().rstrip(".")
    parent = f"*.{name.partition('.')[2]}"
    return name in policy.mx or parent in policy.mx


def pack(cached: CachedPolicy) -> dict[str, object]:
    """Convert a cached policy into JSON values for the file in `data_dir`."""
    policy = cached.policy
    return {
        "mode": policy.mode.value,
        "mx": list(policy.mx),
        "max_age_s": policy.max_age_s,
        "id": cached.record_id,
        "fetched_at": cached.fetched_at.isoformat(),
    }


def unpack(packed: object) -> CachedPolicy:
    """Convert stored JSON values into a cached policy. Raises PolicyError if they are damaged."""
    try:
        if not isinstance(packed, dict):
            raise TypeError("no table")
        policy = MtaStsPolicy(Mode(packed["mode"]), tuple(str(host) for host in packed["mx"]), int(packed["max_age_s"]))
        fetched_at = datetime.fromisoformat(packed["fetched_at"])
        if fetched_at.tzinfo is None or not 0 <= policy.max_age_s <= MAX_AGE_S_MAX:
            raise ValueError("out of range")
        return CachedPolicy(policy, str(packed["id"]), fetched_at, checked_at=fetched_at)
    except (KeyError, TypeError, ValueError) as error:
        raise PolicyError(f"damaged: {describe_error(error)}") from error
