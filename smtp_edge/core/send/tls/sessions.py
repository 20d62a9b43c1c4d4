"""Resumes outbound TLS sessions, so that a new connection needs no certificate exchange and no signatures.

No certificate is presented in a resumed session. A session is therefore offered only to the same address with the same
requirements, and only for `LIFETIME_S` after the handshake that checked the certificate. DANE needs the server's whole
chain, so its sessions are never resumed.
"""

import contextlib
import ssl
from contextvars import ContextVar
from typing import Any, NamedTuple

from smtp_edge.base.runtime.task_variables import setting
from smtp_edge.base.runtime.tls_context import CheckedTls
from smtp_edge.core.send.tls.policy import Level, TlsDemand

LIFETIME_S = 3600.0
SESSIONS_MAX = 1000

_offered: ContextVar[ssl.SSLSession | None] = ContextVar("offered_tls_session", default=None)


class TlsEndpoint(NamedTuple):
    """The server and the TLS requirements for which a session may be resumed."""

    address: str
    port: int
    demand: TlsDemand


class ResumingTls(CheckedTls):
    """An SSL object that tries to resume the TLS session given to the context manager `offering`.

    It is needed because neither asyncio nor uvloop has an argument for the session to resume.
    """

    _begun = False
    _received: ssl.MemoryBIO | None = None

    @classmethod
    def _create(cls, incoming: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ResumingTls:
        """Create the object for `SSLContext.wrap_bio`, and keep its input buffer, which uvloop does not expose."""
        created: ResumingTls = super()._create(incoming, *arguments, **options)  # type: ignore[misc]
        created._received = incoming
        return created

    def decrypt(self, records: bytes) -> bytes:
        """Decrypt TLS records that the event loop did not read before it closed the connection, as far as possible."""
        text = b""
        if self._received is not None:
            with contextlib.suppress(ssl.SSLError):
                self._received.write(records)
                while piece := self.read(len(records)):
                    text += piece
        return text

    def do_handshake(self) -> None:
        """Set the session to resume before the first step, and continue the handshake."""
        if not self._begun and (session := _offered.get()) is not None:
            self.session = session
        self._begun = True
        super().do_handshake()


def offering(session: ssl.SSLSession | None) -> contextlib.AbstractContextManager[None]:
    """Offer `session` for resumption on the connections that this task opens inside the block."""
    return setting(_offered, session)


class TlsSessions:
    """A cache of the latest TLS session with each recently used server, for resumption on the next connection."""

    def __init__(self) -> None:
        self._kept: dict[TlsEndpoint, tuple[ssl.SSLSession, float]] = {}
        """Each session with the end of its lifetime, the least recently used one first."""

    def find(self, endpoint: TlsEndpoint, now: float) -> ssl.SSLSession | None:
        """Return the session to offer to an endpoint, or None if there is no current one."""
        session, ends_at = self._kept.get(endpoint, (None, now))
        return session if now < ends_at else None

    def keep(self, endpoint: TlsEndpoint, tls: ssl.SSLObject | None, now: float) -> None:
        """Remember a connection's session. Call this after a reply, because TLS 1.3 tickets follow the handshake."""
        _, ends_at = self._kept.pop(endpoint, (None, now))
        if not isinstance(tls, ResumingTls) or endpoint.demand.level is Level.DANE:
            return
        if (session := tls.session) is not None:
            self._kept[endpoint] = session, ends_at if tls.session_reused else now + LIFETIME_S
        if len(self._kept) > SESSIONS_MAX:
            del self._kept[next(iter(self._kept))]

    def forget(self, endpoint: TlsEndpoint) -> None:
        """Drop an endpoint's session, so that the next handshake is a full one."""
        self._kept.pop(endpoint, None)
