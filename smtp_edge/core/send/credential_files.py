"""Holds the passwords, certificates and certificate authorities with which a node connects to other servers.

The content of the configured files is kept in memory, and replaced only by content that can be used. A connection
therefore never fails because a file is being rewritten.
"""

import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from gossip.limited_file import read_limited
from gossip.pki.expiry import CertificateEnd, CertificateKind, read_end
from gossip.pki.identity import as_file
from smtp_edge.base.runtime.tls_context import ClientContext, add_certificate, create_client_context
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.files.logins import Account
from smtp_edge.config.settings import Settings
from smtp_edge.config.text_files import TextFileError, read_password


@dataclass(frozen=True, slots=True)
class Login:
    """A password, and the user that was read with it. Without a user, that of the settings applies."""

    user: str | None
    password: str = field(repr=False)


class CredentialFiles:
    """The content of the files that smart hosts, `[[oauth]]`, `[[tls]]`, `[mta_sts]` and `[canary]` name.

    A file that `configure` has not seen is read each time that it is asked for.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = lambda: None
        """Called after the content of a file has been replaced."""
        self._watched: dict[tuple[object, ...], Watched[Any]] = {}
        self._certificates: dict[str, tuple[Path, Path | None]] = {}
        """The files of the client certificate and its key, by the name of the smart host."""

    def configure(self, settings: Settings) -> None:
        """Read the files that the settings name, and forget all others."""
        hosts = settings.smart_host
        self._watched = {}
        self._certificates = {host.name: (host.certificate, host.key) for host in hosts if host.certificate}
        self._watch_secrets(settings)
        authorities = [settings.mta_sts.ca, *(item.ca for item in settings.tls), *(host.tls_ca for host in hosts)]
        for path in filter(None, [*authorities, settings.canary.tls_ca]):
            self.watch(_read_authorities, path)
        for certificate, key in self._certificates.values():
            self.watch(_read_certificate, certificate, key)

    @property
    def watched_files(self) -> list[Watched[Any]]:
        """The values that the node keeps up to date."""
        return list(self._watched.values())

    def find_password(self, path: Path) -> str:
        """Return the password, key or token in a file. Raises OSError or TextFileError."""
        watched = self._watched.get((Login, path))
        return read_password(path) if watched is None else str(watched.value.password)

    def find_login(self, host: str, path: Path) -> Login:
        """Return a smart host's password with the user that belongs to it. Raises OSError or TextFileError."""
        watched: Watched[Login] | None = self._watched.get((Login, path, host))
        return Login(None, read_password(path)) if watched is None else watched.value

    def create_context(self, ca: Path | None) -> ClientContext:
        """Create a TLS context that trusts the authorities in `ca`, or else those of the system. Raises OSError."""
        return _trust(ca, self.find(_read_authorities, ca)) if ca else create_client_context()

    def add_certificate(self, context: ssl.SSLContext, certificate: Path, key: Path | None) -> None:
        """Make a context present a client certificate. Raises OSError, also if the key is encrypted."""
        _present(context, certificate, key, self.find(_read_certificate, certificate, key))

    def list_ends(self) -> Iterator[CertificateEnd]:
        """Yield the expiry of each client certificate that is in use."""
        for name, paths in self._certificates.items():
            if watched := self._watched.get((_read_certificate, *paths)):
                yield read_end(CertificateKind.SMART_HOST, name, watched.value)

    def watch(self, read: Callable[..., object], *paths: Path | None) -> None:
        """Keep the result of `read(*paths)` up to date until the next call of `configure`."""
        self._watch((read, *paths), partial(read, *paths), *paths)

    def _watch_secrets(self, settings: Settings) -> None:
        """Watch each password and token together with the files that its user or client id is read from."""
        account = partial(Account, settings.sources, settings.sources.merge())
        others = [(settings.canary.password_file, account("canary"))]
        for number, oauth in enumerate(settings.oauth):
            others += [
                (path, account("oauth", number)) for path in (oauth.client_secret_file, oauth.refresh_token_file)
            ]
        for number, host in enumerate(settings.smart_host):
            owner = account("smart_host", number)
            if host.is_api:
                others.append((host.password_file, owner))
            elif path := host.password_file:
                read = partial(_read_login, path, owner, may_change=True)
                self._watch((Login, path, host.name), read, path, *owner.files)
        for path, owner in others:
            if path:
                self._watch((Login, path), partial(_read_login, path, owner, may_change=False), path, *owner.files)

    def _watch(self, key: tuple[object, ...], load: Callable[[], object], *paths: Path | None) -> None:
        try:
            watched = Watched(load, *paths)
        except OSError, TextFileError:  # it has broken since it was checked; each connection reports that
            return
        self._watched[key] = watched
        if key[0] is Login:  # it also depends on the configuration, whose edit may be undone at any time
            watched.retry_s = 0
        watched.on_change = lambda: self.on_change()

    def find[T](self, read: Callable[..., T], *paths: Path | None) -> T:
        """Return the result of `read(*paths)`, from memory if it is watched."""
        watched: Watched[T] | None = self._watched.get((read, *paths))
        return read(*paths) if watched is None else watched.value


def _read_login(path: Path, account: Account, *, may_change: bool) -> Login:
    """Read a password with its user. Raises OSError or TextFileError."""
    user = account.read_user(may_change=may_change)
    login = Login(user, read_password(path))
    if account.read_user(may_change=may_change) != user:
        raise TextFileError("the user has changed while the password was read")
    return login


def _read_authorities(path: Path) -> bytes:
    """Read a file of certificate authorities. Raises OSError unless a TLS context can use it."""
    pem = read_limited(path)
    _trust(path, pem)
    return pem


def _read_certificate(certificate: Path, key: Path | None) -> bytes:
    """Read a client certificate and its key as one PEM text. Raises OSError unless a TLS context can use them."""
    pem = read_limited(certificate) + (b"\n" + read_limited(key) if key else b"")
    _present(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), certificate, key, pem)
    return pem


def _trust(ca: Path, pem: bytes) -> ClientContext:
    with as_file(pem) as copy:
        return create_client_context(ca, copy=copy)


def _present(context: ssl.SSLContext, certificate: Path, key: Path | None, pem: bytes) -> None:
    with as_file(pem) as copy:
        add_certificate(context, certificate, key, copy=copy)
