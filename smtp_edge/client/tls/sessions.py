"""Resumption of outbound TLS sessions, which spares both ends the certificate and its signatures.

A resumed session shows no certificate, so it is offered only to the same address under the same demand, and only for
`LIFETIME_S` after the handshake that checked one. DANE needs the server's whole chain, and resumes nothing.
"""

from __future__ import annotations

import contextlib
import ssl
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import NamedTuple

from smtp_edge.client.tls.policy import Level, TlsDemand

LIFETIME_S = 3600.0
SESSIONS_MAX = 1000
SUPPORTED = sys.version_info >= (3, 12, 7)
"""Older versions leak 5 kB for each session that is read (https://github.com/python/cpython/issues/116810)."""

_offered: ContextVar[ssl.SSLSession | None] = ContextVar("offered_tls_session", default=None)


class TlsEndpoint(NamedTuple):
    """What a session is good for."""

    address: str
    port: int
    demand: TlsDemand


class ResumingTls(ssl.SSLObject):
    """Offers the session of `offering` in its handshake: neither asyncio nor uvloop has an argument for it."""

    _begun = False

    def do_handshake(self) -> None:
        """One step of the handshake."""
        if not self._begun and (session := _offered.get()) is not None:
            self.session = session
        self._begun = True
        super().do_handshake()


@contextlib.contextmanager
def offering(session: ssl.SSLSession | None) -> Iterator[None]:
    """Connections that this task opens in the block offer this session, or none."""
    token = _offered.set(session)
    try:
        yield
    finally:
        _offered.reset(token)


class TlsSessions:
    """The latest session with each of the endpoints that were used last."""

    def __init__(self) -> None:
        self._kept: dict[TlsEndpoint, tuple[ssl.SSLSession, float]] = {}
        """With the end of its lifetime; the least recently used first."""

    def find(self, endpoint: TlsEndpoint, now: float) -> ssl.SSLSession | None:
        """The session to offer."""
        session, ends_at = self._kept.get(endpoint, (None, now))
        return session if now < ends_at else None

    def keep(self, endpoint: TlsEndpoint, tls: ssl.SSLObject | None, now: float) -> None:
        """Call this after a reply under TLS: the tickets of TLS 1.3 come after the handshake."""
        _, ends_at = self._kept.pop(endpoint, (None, now))
        if not SUPPORTED or not isinstance(tls, ResumingTls) or endpoint.demand.level is Level.DANE:
            return
        if (session := tls.session) is not None:
            self._kept[endpoint] = session, ends_at if tls.session_reused else now + LIFETIME_S
        if len(self._kept) > SESSIONS_MAX:
            del self._kept[next(iter(self._kept))]

    def forget(self, endpoint: TlsEndpoint) -> None:
        """The next handshake there is a full one."""
        self._kept.pop(endpoint, None)
