"""uvloop's event loop for a Kubernetes pod. Its own look-ups would bypass the rule of `gossip.search_list`."""

from typing import Any

import uvloop

from gossip.search_list import PodResolver


class PodLoop(uvloop.Loop):
    """Makes host names absolute before uvloop looks them up."""

    def __init__(self, resolver: PodResolver) -> None:
        super().__init__()
        self._resolver = resolver

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        return await super().getaddrinfo(await self._qualify(host), port, **options)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host  # the certificate names the host as it was written
        return await super().create_connection(protocol_factory, await self._qualify(host), port, **options)

    async def _qualify(self, host: Any) -> Any:
        return await self._resolver.qualify_in_thread(host) if isinstance(host, str) else host
