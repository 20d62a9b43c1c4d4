"""Gives the client of a session its host name, if the client may not relay.

The look-up runs beside the dialogue. The session waits for it only before a sink is asked about MAIL or RCPT, and at
the end of the mail data. The name is not kept in the session's state, so it cannot outlast an XCLIENT command.
"""

import asyncio
from dataclasses import replace

from smtp_edge.base.dns.client_names import ClientNames
from smtp_edge.core.receive.policy.name_lookups import FAILED
from smtp_edge.core.receive.policy.session_lists import LookupNeeded
from smtp_edge.core.receive.session.protocol import ProtocolState
from smtp_edge.envelope import Client, NameLookup


class ClientName:
    """The look-up of the name of one session's client."""

    def __init__(self, state: ProtocolState) -> None:
        self._state = state
        self._lookups = state.options.name_lookups
        self._address = ""
        self._lookup: asyncio.Future[ClientNames] | None = None

    def begin(self) -> asyncio.Future[ClientNames] | None:
        """Return the look-up for the present client, which the first call starts, or None if it needs none."""
        client = self._state.client
        try:
            if client.name or not self._state.is_stranger:
                return None
        except LookupNeeded:  # a table has yet to say whether the client may relay
            return None
        if client.address != self._address:
            self._address = client.address
            self._lookup = self._lookups.begin(client.address)
        return self._lookup

    def is_awaited(self) -> bool:
        """Return True if the look-up is still running, and worth waiting for."""
        lookup = self.begin()
        return lookup is not None and not lookup.done() and not self._lookups.is_resolver_out

    async def wait(self) -> None:
        """Wait for the look-up if it is awaited. A cancellation does not affect other sessions that share it."""
        if self.is_awaited() and self._lookup is not None:
            await asyncio.shield(self._lookup)

    def add_to(self, client: Client) -> Client:
        """Return the client with the result of the look-up. One that has not ended counts as failed."""
        lookup = self.begin()
        if lookup is None:
            return client
        names = lookup.result() if lookup.done() else FAILED
        outcome = NameLookup.FAILED if names.failed else NameLookup.ANSWERED
        return replace(client, name=names.verified, reverse_name=names.reverse, name_lookup=outcome)
