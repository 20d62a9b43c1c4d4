"""Lets the SPF and DKIM libraries, which block in threads, use the DNS client on the event loop."""

import asyncio
import time
from concurrent.futures import CancelledError
from contextlib import suppress

from smtp_edge.base.dns.answer import LookupFailed, Records
from smtp_edge.features.builtin_sinks.sink_dns import SinkDns


class Lookups:
    """Makes the DNS queries for one message. Use it in other threads than that of `loop`."""

    def __init__(self, dns: SinkDns, loop: asyncio.AbstractEventLoop, timeout_s: float) -> None:
        """Prepare queries that must all end within `timeout_s`."""
        self._dns = dns
        self._loop = loop
        self._deadline = time.monotonic() + timeout_s

    def ask(self, name: str, kind: str) -> Records:
        """Return the DNS records of type `kind` for a name, following CNAMEs. Raises LookupFailed."""
        left_s = self._deadline - time.monotonic()
        if left_s > 0:
            with suppress(TimeoutError, CancelledError):
                return asyncio.run_coroutine_threadsafe(self._dns.find(name, kind), self._loop).result(left_s)
        raise LookupFailed("DNS: the time for this message is up")

    def text(self, name: str) -> list[bytes]:
        """Return the TXT records of a name, each with its strings joined. Raises LookupFailed."""
        return [str(record).encode() for record in self.ask(name, "TXT")]
