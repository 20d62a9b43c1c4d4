"""Fetches MTA-STS policies over verified HTTPS, with a size limit and without redirects (RFC 8461 section 3.3)."""

from __future__ import annotations

import asyncio
import socket

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.runtime.http_client import read_body
from smtp_edge.config.settings import MtaStsSettings
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.core.send.tls.mta_sts import POLICY_BYTES_MAX, FetchFailed
from smtp_edge.reply import clean_text

PATH = "/.well-known/mta-sts.txt"
HEADERS = {"User-Agent": "smtpmesh", "Accept": "text/plain", "Accept-Encoding": "identity"}


class HttpsFetcher:
    """Fetches MTA-STS policy files over HTTPS.

    Each fetch has its own HTTP session, because a policy is fetched only once in days.
    """

    def __init__(self, settings: MtaStsSettings, resolver: Resolver, files: CredentialFiles) -> None:
        self._settings, self._resolver, self._files = settings, _Addresses(resolver), files

    async def fetch(self, domain: str) -> bytes:
        """Fetch the policy file of a domain. Raises FetchFailed."""
        port = self._settings.port
        url = f"https://mta-sts.{domain}{f':{port}' if port != 443 else ''}{PATH}"
        try:
            context = self._files.create_context(self._settings.ca)
            connector = aiohttp.TCPConnector(resolver=self._resolver, ssl=context, use_dns_cache=False)
            limit = aiohttp.ClientTimeout(total=self._settings.timeout_s)
            async with (
                aiohttp.ClientSession(
                    connector=connector, timeout=limit, headers=HEADERS, auto_decompress=False, trust_env=False
                ) as session,
                session.get(url, allow_redirects=False) as response,
            ):
                return await _read(response)
        except (aiohttp.ClientError, OSError, ValueError, TimeoutError, LookupFailed) as error:
            raise FetchFailed(clean_text(describe_error(error))) from error


async def _read(response: aiohttp.ClientResponse) -> bytes:
    if response.status != 200:
        raise FetchFailed(f"the policy host answered {response.status}")
    if response.content_type != "text/plain":
        raise FetchFailed("the policy is not text/plain")
    if len(body := await read_body(response, POLICY_BYTES_MAX + 1)) > POLICY_BYTES_MAX:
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
            found = await self._resolver.addresses(host)
        except LookupFailed as error:
            raise OSError(str(error)) from error
        results = [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=socket.IPPROTO_TCP,
                flags=socket.AI_NUMERICHOST,
            )
            for address in found.addresses
        ]
        if not results:
            raise OSError(f"{host} has no address")
        return results

    async def close(self) -> None:
        """Do nothing, because the node's resolver has nothing to release."""
        await asyncio.sleep(0)
