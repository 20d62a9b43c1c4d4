"""The company's own sinks: an SMTP command, and a rule for routing."""

from collections.abc import Sequence

from smtp_edge.sinks.api import Command, NextHop, Reply, Route, RouteRequest, Sink, Verb


class Retry(Sink):
    """Lets the staff have the waiting mail for a domain tried at once, with the command XRETRY DOMAIN."""

    verbs: Sequence[Verb] = (Verb("XRETRY", keyword="XRETRY"),)

    async def command(self, command: Command) -> Reply:
        if not command.client.user:
            return Reply(530, "authentication required", "5.7.0")
        count = await self.node.flush([command.argument])
        return Reply(250, f"{count} deliveries are tried now", "2.0.0")


class Prefer(Sink):
    """Sends mail through one host if its route has that host, and through the others while that one fails."""

    def __init__(self, hop: str) -> None:
        self._hop = hop

    async def route(self, delivery: RouteRequest) -> Route | None:
        hosts = [ranked.hop for ranked in delivery.ranking() if ranked.hop.startswith("host:")]
        if self._hop not in hosts:
            return None
        return Route((NextHop(self._hop), *(NextHop(hop) for hop in hosts if hop != self._hop)))
