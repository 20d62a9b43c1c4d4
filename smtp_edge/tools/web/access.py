"""Decides who may use the console, and who may change things there.

`smtpmesh web` admits whoever knows a secret token, and the service admits the users of a file. Both refuse a request
for another host, which defeats DNS rebinding, and a request from a page of another origin.
"""

import asyncio
import base64
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import structlog
from aiohttp import web
from yarl import URL

from smtp_edge.auth.guard import Guard
from smtp_edge.auth.users import UsersFile
from smtp_edge.config.sections.console import ConsoleSettings
from smtp_edge.envelope import Client

log = structlog.get_logger()

FAILURES_PER_CLIENT = 20
"""The wrong passwords in an hour after which a client is blocked. `auth.guard` has the exact rules."""
FAILURES_PER_USER = 50
"""The wrong passwords in an hour after which a user can log in only from the clients that the user has used before."""
ASK_FOR_LOGIN = {"WWW-Authenticate": 'Basic realm="smtpmesh console", charset="UTF-8"'}


@dataclass(frozen=True, slots=True)
class Visitor:
    """Somebody who may use the console. `name` is empty for the holder of the token."""

    name: str
    may_change: bool
    is_mail_reader: bool
    """False if the visitor may not read the content of mail, even with the right to change things."""

    @property
    def may_read_mail(self) -> bool:
        return self.may_change and self.is_mail_reader


class Gate(Protocol):
    """The check of each request."""

    @property
    def bases(self) -> Sequence[str]:
        """The route patterns below which the console is served. Each ends with a slash."""

    async def admit(self, request: web.Request) -> Visitor:
        """Return who makes a request. Raises an HTTP exception for a refusal or a redirection."""


class TokenGate:
    """Admits browsers on this machine that know the token.

    The token is part of the path and not a cookie, because browsers send a cookie to every port of its host (RFC 6265
    section 8.5).
    """

    bases = ("/{token}/",)

    def __init__(self, token: str, *, read_only: bool) -> None:
        self._token = token
        self._visitor = Visitor("", not read_only, is_mail_reader=True)

    async def admit(self, request: web.Request) -> Visitor:
        self.check_host(_read_host(request))
        _check_origin(request, f"http://{request.host}")
        if self._is_token(request.query.get("token", "")):
            raise web.HTTPFound(f"/{self._token}/", headers={"Cache-Control": "no-store"})
        if not self._is_token(request.match_info.get("token", "")):
            raise web.HTTPForbidden(text="open the whole address that was printed at the start, with its token")
        return self._visitor

    def check_host(self, host: str) -> None:
        """Raise HTTPForbidden unless the console may be called by this name or address."""
        if host not in ("127.0.0.1", "localhost", "::1"):
            raise web.HTTPForbidden(text="this page is served to this machine only")

    def _is_token(self, given: str) -> bool:
        return secrets.compare_digest(given.encode("utf-8", "replace"), self._token.encode())


class LoginGate:
    """Admits the users of a file by HTTP's Basic scheme (RFC 7617). The constructor raises AuthError.

    There are no sessions, so a user who is removed from the file is out with the next request.
    """

    def __init__(self, settings: ConsoleSettings, *, read_only: bool) -> None:
        assert settings.users_file is not None
        self._url = URL(settings.url)
        self._path = self._url.path.rstrip("/")
        self._users = UsersFile(settings.users_file)
        self._operators = frozenset(() if read_only else settings.operators)
        self._mail_readers = frozenset(settings.mail_readers)
        self._guard = Guard(per_client=FAILURES_PER_CLIENT, per_user=FAILURES_PER_USER)
        self._one = asyncio.Lock()
        self.bases = tuple(dict.fromkeys((f"{self._path}/", "/")))  # a proxy may pass the path on, or remove it

    async def admit(self, request: web.Request) -> Visitor:
        if _read_host(request) != self._url.host:
            raise web.HTTPForbidden(text="this is not the host of console.url; the proxy must pass the Host header on")
        _check_origin(request, str(self._url.origin()))
        if self._path and request.path == self._path:
            raise web.HTTPFound(f"{self._path}/")
        user, password = _read_login(request)
        async with self._one:  # or guesses that arrive together would all pass the guard
            await self._check_login(user, password, _find_client(request))
        return Visitor(user, user in self._operators, user in self._mail_readers)

    async def _check_login(self, user: str, password: str, client: str) -> None:
        """Raise an HTTP exception unless the password is right and the client may try it."""
        for watched in self._users.watched_files:
            await watched.current()
            if watched.fault:  # the previous content may have a user who was to be removed
                raise web.HTTPServiceUnavailable(text="the file of users cannot be read; see the console's log")
        now = time.monotonic()
        if self._guard.find_block(user, client, now):
            raise web.HTTPTooManyRequests(text="there were too many wrong passwords; try again later")
        is_checked = self._guard.needs_check(user, password, client, now)
        if is_checked and await self._users.verify(user, password, Client(client)):
            self._guard.record_success(user, password, client, now)
            return
        self._guard.record_failure(user, password, client, now)
        # Event web.login_failed: Somebody has given the console a wrong user or password.
        log.warning("web.login_failed", client=client, user=user)
        raise web.HTTPUnauthorized(text="the user or the password is wrong", headers=ASK_FOR_LOGIN)


def _read_host(request: web.Request) -> str:
    """Return the name or address in the Host header. Raises HTTPForbidden if that is malformed."""
    try:
        return request.url.host or ""
    except ValueError:
        raise web.HTTPForbidden(text="the Host header is malformed") from None


def _check_origin(request: web.Request, origin: str) -> None:
    if request.headers.get("Origin", origin) != origin:
        raise web.HTTPForbidden(text="requests from other pages are refused")


def _read_login(request: web.Request) -> tuple[str, str]:
    """Return the user and the password of a request. Raises HTTPUnauthorized if it has none."""
    scheme, _, encoded = request.headers.get("Authorization", "").partition(" ")
    try:
        user, _, password = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        user = ""
    if scheme.lower() != "basic" or not user:
        raise web.HTTPUnauthorized(text="the console needs a login", headers=ASK_FOR_LOGIN)
    return user, password


def _find_client(request: web.Request) -> str:
    """Return the browser's address, which the proxy has added to X-Forwarded-For last, or else that of the proxy."""
    forwarded = ",".join(request.headers.getall("X-Forwarded-For", ())).rpartition(",")[2].strip()
    return forwarded[:64] or request.remote or ""
