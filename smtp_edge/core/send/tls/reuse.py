"""Decides whether an SMTP connection that was opened for one domain is secure enough for the mail of another.

Both domains must use an MX host of the same name. The connection has to meet the strictest requirements that a new
connection for the second domain would try:

    the second domain wants    the connection must be
    none                       opened without trying TLS
    opportunistic              encrypted, or unencrypted because the host does not offer STARTTLS
    encrypted                  encrypted
    verified (also MTA-STS)    verified for the same names, by the same certificate authorities
    dane                       opened under DANE for the same name, and match the second domain's TLSA records
"""

import ssl
from dataclasses import replace

from smtp_edge.core.send.tls.contexts import TlsRefused, judge_session
from smtp_edge.core.send.tls.policy import Level, TlsDemand


def check_reuse(tls: ssl.SSLObject | None, met: TlsDemand, wanted: TlsDemand) -> str | None:
    """Check a session that was opened under the requirements `met` against the requirements `wanted`.

    Return None if it does not meet them. Otherwise return how `wanted` verifies the certificate, such as `dane-ee`,
    or an empty string if `wanted` asks for no verification.
    """
    if not _covers(met, wanted):
        return None
    try:
        return judge_session(tls, wanted)
    except TlsRefused:
        return None


def _covers(met: TlsDemand, wanted: TlsDemand) -> bool:
    """Return True if a handshake under `met` has made every check that the ssl library would make under `wanted`."""
    if met.version_min != wanted.version_min:
        return False
    match wanted.level:
        case Level.NONE:
            return met.level is Level.NONE
        case Level.OPPORTUNISTIC | Level.ENCRYPTED:
            return met.level is not Level.NONE
        case Level.VERIFIED:
            return replace(met, source=wanted.source) == wanted
        case Level.DANE:
            return met.level is Level.DANE and met.host == wanted.host
