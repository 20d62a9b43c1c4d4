"""The `etrn` sink, which lets a client ask for immediate delivery of the queued mail for its domains (RFC 1985).

    ETRN example.org       253 and the number of deliveries, or 251 if none waits
    ETRN @example.org      the same, with all domains below it
    ETRN #queue            459: there are no named queues

A domain that the client may not request is answered with 459; clients from other networks do not see the command. If
searching the queue takes longer than `ANSWER_S`, the answer is 250 and the search goes on.

Manual: docs/builtin-sinks.md.
"""

import asyncio
import re
from collections.abc import Mapping, Sequence

import structlog

from router.patterns import DOMAINS, PatternSet
from smtp_edge.config.values.networks import Networks
from smtp_edge.config.values.types import parse_network
from smtp_edge.sinks.api import Command, Reply, Sink, StoreError, Verb

log = structlog.get_logger()

DOMAINS_MAX = 10_000
"""Most domains for which the time of the last ETRN request is remembered."""
ANSWER_S = 5.0
"""The longest time that a client waits for the reply to ETRN. This is well below the timeout for sinks."""
_DOMAIN = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?)*")
SYNTAX = Reply(501, "syntax: ETRN domain, or ETRN @domain", "5.5.4")
NOT_ALLOWED = Reply(459, "not for this client", "4.7.1")
NO_QUEUE = Reply(459, "named queues are not supported", "4.5.4")
TOO_SOON = Reply(458, "requested too recently, try again later", "4.7.0")
UNABLE = Reply(458, "unable to queue messages now", "4.3.0")


class ETRN(Sink):
    """A sink that lets clients trigger delivery of their queued mail. Raises ValueError for invalid settings.

    Settings:
        allow: For each client network, [patterns](addresses.md) of the domains that it may request.
        pause_s: Shortest time between two requests for a domain.
    """

    def __init__(self, allow: Mapping[str, Sequence[str]], pause_s: float = 60.0) -> None:
        if not allow:
            raise ValueError('allow is empty: write allow = { "192.0.2.0/24" = ["example.org"] }')
        if pause_s < 0:
            raise ValueError("pause_s must be 0 or more seconds")
        self._allowed = [_parse(network, domains) for network, domains in allow.items()]
        everyone = Networks([parse_network(network) for network in allow])
        self.verbs = (Verb("ETRN", "ETRN", 256, origins=everyone),)
        self._pause_s = pause_s
        self._flushed: dict[str, float] = {}
        """For each domain, the monotonic time of the last ETRN request that was accepted."""
        self._working: set[asyncio.Task[int]] = set()

    async def stop(self) -> None:
        """Cancel running queue searches. Mail that they have not reached is retried at its usual time."""
        for task in self._working:
            task.cancel()
        await asyncio.gather(*self._working, return_exceptions=True)

    async def command(self, command: Command) -> Reply:
        """Handle ETRN by retrying the queued mail for the requested domain, if the client may request that."""
        node = command.argument.strip()
        if node.startswith("#"):
            return NO_QUEUE
        domain = node.removeprefix("@").lower()
        if not _DOMAIN.fullmatch(domain):
            return SYNTAX
        wanted = [domain, f".{domain}"] if node.startswith("@") else [domain]
        if not all(self._may(command.client.address, name) for name in wanted):
            # Event etrn.refused: A client has asked for the mail of a domain that it may not request.
            log.warning("etrn.refused", client=command.client.address, domain=node)
            return NOT_ALLOWED
        now = asyncio.get_running_loop().time()
        if now - self._flushed.get(node.lower(), float("-inf")) < self._pause_s:
            return TOO_SOON
        self._note(node.lower(), now)
        task = asyncio.create_task(self._flush(node, wanted))
        self._working.add(task)
        task.add_done_callback(self._working.discard)
        await asyncio.wait({task}, timeout=ANSWER_S)
        return _answer(node, task.result() if task.done() else None)

    async def _flush(self, node: str, wanted: Sequence[str]) -> int:
        """Retry the waiting mail for the domains `wanted`, and return the number of deliveries.

        `node` is the argument of the ETRN command. If the queue fails, return -1 and forget the request, so that the
        client may repeat it at once.
        """
        try:
            return await self.node.flush(wanted)
        except StoreError as error:
            # Event etrn.failed: The waiting mail of a domain could not be made due.
            log.error("etrn.failed", domain=node, reason=str(error))
            self._flushed.pop(node.lower(), None)
            return -1

    def _may(self, client: str, domain: str) -> bool:
        """Return True if the client may request a domain. For `.example.org`, it must be allowed every subdomain."""
        name = f"*{domain}" if domain.startswith(".") else domain
        return any(domains.matches(name) for networks, domains in self._allowed if networks.hold(client))

    def _note(self, node: str, now: float) -> None:
        """Remember when a domain was requested. Beyond `DOMAINS_MAX`, the oldest request is forgotten."""
        self._flushed.pop(node, None)
        self._flushed[node] = now
        if len(self._flushed) > DOMAINS_MAX:
            del self._flushed[next(iter(self._flushed))]


def _answer(node: str, count: int | None) -> Reply:
    """Build the reply to an ETRN command that started `count` deliveries.

    A `count` of None means that the queue is still being searched, and -1 means that the search failed.
    """
    if count is None:
        return Reply(250, f"queuing for {node} started", "2.0.0")
    if count < 0:
        return UNABLE
    if not count:
        return Reply(251, f"no messages waiting for {node}", "2.0.0")
    return Reply(253, f"{count} pending messages for {node} started", "2.0.0")


def _parse(network: str, domains: Sequence[str]) -> tuple[Networks, PatternSet]:
    if not domains:
        raise ValueError(f'allow: {network} needs a list of domains, such as ["example.org"]')
    return Networks([parse_network(network)]), PatternSet.parse(DOMAINS, domains)
