"""Decides the TLS requirements of an outbound connection from the settings, DANE, MTA-STS and the message.

The operator sets the lowest level, called the floor. For a smart host it is `tls`. For MX hosts it comes from `[[tls]]`
(opportunistic by default), or from the route's `tls_min` if that is higher.

    floor           TLS offered, working    TLS offered, broken           TLS not offered
    none            not used               not used                      clear
    opportunistic   used                   clear, on a new connection    clear
    encrypted       used                   no session                    no session
    verified        used, verified (1)     no session                    no session
    dane            used, DANE             no session                    no session

(1) by an authority, for the host's name or one of `names`; or by DANE.

The domain's policies raise the floor for each host (`dane.judge`, `mta_sts`), except with the floor `none`, which
disables them. DANE, where it applies, takes the place of MTA-STS (RFC 8461 section 2):

    DANE verdict      MTA-STS                       tried in this order
    AUTHENTICATE      any                           DANE
    ENCRYPT           any                           floor, but at least encrypted; not with the floor dane
    SKIP              any                           this host is left out
    NOT_APPLICABLE    enforce, host listed          verified
    NOT_APPLICABLE    enforce, host not listed      this host is left out
    NOT_APPLICABLE    testing                       verified, if that fails the floor (and a line in the log)
    NOT_APPLICABLE    none, or no policy            floor; not with the floor dane

The message may ask for more or less (RFC 8689): REQUIRETLS demands that every session is verified, and the host's name
confirmed by DNSSEC, by an MTA-STS policy, or by the operator. `TLS-Required: No` disables the domain's policies, never
the operator's floor. REQUIRETLS on a bounce (null reverse-path) is only a preference, so that the bounce is not lost.
"""

import enum
import re
from dataclasses import dataclass, replace
from pathlib import Path

from router.value import value
from smtp_edge.base.dns.answer import Tlsa
from smtp_edge.core.send.tls.dane import NOT_APPLICABLE, DanePlan, DaneVerdict
from smtp_edge.core.send.tls.mta_sts import Mode, MtaStsPolicy, permits_host
from smtp_edge.envelope import Envelope

_TLS_REQUIRED_NO = re.compile(rb"^tls-required[ \t]*:[ \t]*(?:\r\n[ \t]+)?no[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)


class Level(enum.IntEnum):
    """The security levels of a session, from lowest to highest."""

    NONE = 0
    OPPORTUNISTIC = 1
    ENCRYPTED = 2
    VERIFIED = 3
    DANE = 4


class RequestedTls(enum.Enum):
    """What a message requests with REQUIRETLS or `TLS-Required: No` (RFC 8689)."""

    NOTHING = enum.auto()
    REQUIRE = enum.auto()
    RELAX = enum.auto()


@value
class RequiredTls:
    """The minimum TLS level that the operator has configured, with the accepted certificate names and CA file."""

    level: Level = Level.OPPORTUNISTIC
    names: tuple[str, ...] = ()
    ca: Path | None = None
    version_min: str = ""
    """The oldest TLS version to accept. If empty, `outbound.tls_version_min` applies."""

    def raised_to(self, level: Level) -> RequiredTls:
        """Return these requirements with the level raised to at least `level`."""
        return replace(self, level=level) if level > self.level else self


@value
class TlsDemand:
    """The TLS requirements of one connection."""

    level: Level
    host: str = ""
    """The name that is sent as SNI and that the certificate must have."""
    names: tuple[str, ...] = ()
    """If not empty, the certificate must have one of these names instead of `host`.

    With DANE, they are the names that RFC 7672 accepts for the host.
    """
    ca: Path | None = None
    tlsa: tuple[Tlsa, ...] = ()
    source: str = ""
    """Source of the demand: `dane`, `mta-sts`, `mta-sts testing`, `requiretls`, or empty for the operator."""
    certificate: Path | None = None
    """The PEM file of the client certificate to present."""
    key: Path | None = None
    """The PEM file of the client certificate's key. None if the key is in `certificate`."""
    version_min: str = ""
    """The oldest TLS version to accept, such as `1.0`. If empty, `outbound.tls_version_min` applies."""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A host that the TLS policies exclude, with the reason."""

    reason: str


CLEAR = TlsDemand(Level.NONE)


def wish_of(envelope: Envelope, header: bytes) -> RequestedTls:
    """Return whether a message demands TLS (REQUIRETLS), waives TLS policies (`TLS-Required: No`), or does neither.

    REQUIRETLS overrides the header field (RFC 8689 section 4.2.2).
    """
    if envelope.requiretls:
        return RequestedTls.REQUIRE if envelope.sender else RequestedTls.NOTHING
    return RequestedTls.RELAX if _TLS_REQUIRED_NO.search(header) else RequestedTls.NOTHING


def plan_tls(
    floor: RequiredTls,
    host: str,
    *,
    dane: DanePlan = NOT_APPLICABLE,
    policy: MtaStsPolicy | None = None,
    reference_names: tuple[str, ...] = (),
    name_trusted: bool = False,
    wish: RequestedTls = RequestedTls.NOTHING,
) -> tuple[TlsDemand, ...] | LeftOut:
    """Return the TLS requirements to try with a host, in order, or why the host must not be used.

    Each later requirement is tried only if TLS failed with the previous one. `floor` is the operator's minimum, `dane`
    and `policy` (MTA-STS) are what the domain publishes, and `wish` is what the message requests. `name_trusted` is
    true if DNSSEC or the operator confirms the host's name. `reference_names` are the names that the certificate may
    have under DANE-TA.
    """
    if floor.level is Level.NONE or (wish is RequestedTls.RELAX and floor.level is not Level.DANE):
        dane = NOT_APPLICABLE
        policy = None
    demand = TlsDemand(floor.level, host, floor.names, floor.ca, version_min=floor.version_min)
    match dane.verdict:
        case DaneVerdict.SKIP:
            return LeftOut(dane.reason)
        case DaneVerdict.AUTHENTICATE:
            by_dane = TlsDemand(Level.DANE, dane.base, reference_names, None, dane.records, "dane")
            return (replace(by_dane, version_min=floor.version_min),)
        case DaneVerdict.ENCRYPT if floor.level is Level.DANE:
            return LeftOut(f"no TLSA record of {dane.base} can be used, and DANE is demanded")
        case DaneVerdict.ENCRYPT if wish is not RequestedTls.REQUIRE:
            level = max(floor.level, Level.ENCRYPTED)
            return (replace(demand, level=level, source="" if level is floor.level else "dane"),)
        case DaneVerdict.NOT_APPLICABLE if floor.level is Level.DANE:
            return LeftOut(f"{host} has no TLSA records that DNSSEC vouches for, and DANE is demanded")
        case _:
            pass
    return _plan_by_authority(demand, policy, name_trusted, wish)


def _plan_by_authority(
    demand: TlsDemand, policy: MtaStsPolicy | None, name_trusted: bool, wish: RequestedTls
) -> tuple[TlsDemand, ...] | LeftOut:
    """Plan as `plan_tls` does, for a host that DANE does not decide about. `demand` is the operator's floor."""
    host = demand.host
    mode = policy.mode if policy is not None else Mode.NONE
    listed = policy is not None and mode is not Mode.NONE and permits_host(policy, host)
    if mode is Mode.ENFORCE and not listed:
        return LeftOut(f"{host} is not in the MTA-STS policy of the domain")
    if wish is RequestedTls.REQUIRE:
        if not (name_trusted or listed or demand.names):
            return LeftOut(f"REQUIRETLS: neither DNSSEC nor MTA-STS vouches for {host}")
        return (replace(demand, level=Level.VERIFIED, source="requiretls"),)
    if demand.level >= Level.VERIFIED:
        return (demand,)
    if mode is Mode.ENFORCE:
        return (replace(demand, level=Level.VERIFIED, names=(), source="mta-sts"),)
    rest = (demand, CLEAR) if demand.level is Level.OPPORTUNISTIC else (demand,)
    if mode is Mode.TESTING:
        return (replace(demand, level=Level.VERIFIED, names=(), source="mta-sts testing"), *rest)
    return rest
