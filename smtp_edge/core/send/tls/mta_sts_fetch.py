"""Fetches MTA-STS policies over verified HTTPS, with a size limit and without redirects (RFC 8461 section 3.3)."""

import asyncio
import math
import socket

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.http_client import ProxyFailed, open_session, read_body, use_proxy
from smtp_edge.base.runtime.outside_server import OutsideServer, ServerOut
from smtp_edge.config.settings import MtaStsSettings
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.core.send.tls.mta_sts import POLICY_BYTES_MAX, FetchFailed
from smtp_edge.reply import clean_text

PATH = "/.well-known/mta-sts.txt"
HEADERS = {"Accept": "text/plain"}


class HttpsFetcher:
    """Fetches MTA-STS policy files over HTTPS.

    Each fetch has its own HTTP session, because a policy is fetched only once in days.
    """

    def __init__(self, settings: MtaStsSettings, resolver: Resolver, files: CredentialFiles) -> None:
        self._settings = settings
        self._resolver = _Addresses(resolver)
        self._files = files
        self._proxy = OutsideServer("the way to MTA-STS policies", math.inf)

    async def fetch(self, domain: str) -> bytes:
        """Fetch the policy file of a domain. Raises FetchFailed."""
        try:
            async with self._proxy.call():
                return await self._fetch(domain)
        except ServerOut as error:
            raise FetchFailed(describe_error(error.__cause__ or error)) from error

    async def _fetch(self, domain: str) -> bytes:
        try:
            url = URL(f"https://mta-sts.{domain}:{self._settings.port}{PATH}")
            context = self._files.create_context(self._settings.ca)
            with use_proxy(url) as proxy:
                async with (
                    asyncio.timeout(self._settings.timeout_s),
                    open_session(None if proxy else self._resolver) as session,  # the proxy may be in /etc/hosts
                    session.get(url, headers=HEADERS, allow_redirects=False, ssl=context, **proxy) as response,
                ):
                    return await _read(response)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if isinstance(error, ProxyFailed) and error.status < 500:  # a 5xx is about the policy host
                raise
            raise FetchFailed(clean_text(describe_error(error))) from error


async def _read(response: aiohttp.ClientResponse) -> bytes:
    if response.status != 200:
        raise FetchFailed(f"the policy host answered {response.status}")
    if response.content_type != "text/plain":
        raise FetchFailed("the policy is not text/plain")
    body = await read_body(response, POLICY_BYTES_MAX + 1)
    if len(body) > POLICY_BYTES_MAX:
        raise FetchFailed("the policy is too large")
    return body


class _Addresses(AbstractResolver):
    """Adapts the node's resolver to the interface of aiohttp."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        """Look up the addresses of a host. Raises OSError if there are none."""
        try:
            resolved = await self._resolver.addresses(host)
        except LookupFailed as error:
            raise OSError(str(error)) from error
        if not resolved.addresses:
            raise OSError(f"{host} has no address")
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST,
            )
            for address in resolved.addresses
        ]

    async def close(self) -> None:
        """Do nothing, because the node's resolver has nothing to release."""
