"""A DNS server that knows every domain, and the settings with which a node delivers to them directly."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from tests.support.servers.names import Server, Table

DIRECT = """
[[route]]
name = "direct"
domains = ["*.test"]
via = ["mx"]

[[route]]
name = "live"
domains = ["live.test"]
via = ["live"]

[dns]
servers = ["127.0.0.1:{names}"]

[mx]
port = {port}
refuse_networks = []
"""


class EveryName(Table):
    """Each name has an exchanger and an address, which is this machine's."""

    def find(self, name: str, kind: str) -> Sequence[str] | None:
        self.asked.clear()
        return {"MX": ["10 mx." + name + "."], "A": ["127.0.0.1"]}.get(kind, [])


@contextlib.asynccontextmanager
async def name_server() -> AsyncIterator[int]:
    """The port of a DNS server with `EveryName`."""
    loop = asyncio.get_running_loop()
    names, _ = await loop.create_datagram_endpoint(lambda: Server(EveryName({})), local_addr=("127.0.0.1", 0))
    with contextlib.closing(names):
        yield names.get_extra_info("sockname")[1]
