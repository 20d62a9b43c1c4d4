"""Decides which clients may send mail to which recipients, so that the node is not an open relay.

    client                                     may send to
    in `allow_networks`, or authenticated      anything that a route takes
    an authenticated peer (mesh listener)      the same
    anyone else                                `relay_domains` only, plain addresses only; `<postmaster>` without
                                               domain (RFC 5321 4.5.1) if this node's own name is in one of them

An empty configuration relays for nobody. Addresses that hide a second destination in the local part (`a%b@here`,
`b!a@here`, `"a@b"@here`) are refused from anyone else, because some next hop may still route by them. So are
look-alikes of a relay domain, such as a name in full-width letters, which a next hop may take for another domain.
"""

import contextlib
import copy
import secrets
import unicodedata
from ipaddress import IPv4Address, IPv6Address

from router.addresses import is_look_alike
from router.patterns import DOMAINS, PatternSet
from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.tables.file import list_watched
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.values.networks import Networks
from smtp_edge.core.receive.policy.session_lists import LOOKUP_FAILED, SessionList
from smtp_edge.envelope import Client, Recipient
from smtp_edge.reply import Reply

NO_RELAY = Reply(550, "relaying denied", "5.7.1")
NO_RELAY_NOW = Reply(454, "relaying denied", "4.7.1")
HIDDEN_DESTINATION = frozenset("%!@")


class RelayPolicy(FileOwner):
    """Decides which clients of one listener may send to which recipients.

    If the settings name tables, the constructor opens them and raises ValueError or OSError. Each session must then
    use its own copy of the policy, from `begin_session`.
    """

    def __init__(self, settings: ListenerSettings, hostname: str = "") -> None:
        self._home = hostname.lower()
        self._refusal = NO_RELAY_NOW if settings.relay_refusal == "defer" else NO_RELAY
        self.networks: Networks | SessionList
        """The clients that may relay without logging in."""
        self._domains: PatternSet | SessionList
        self.has_tables = settings.uses_tables
        if self.has_tables:
            subdomains = settings.relay_domains_match_subdomains
            self._lists = (
                MatchList(map(str, settings.allow_networks), "networks"),
                MatchList(settings.relay_domains, "domains", subdomains=subdomains),
            )
            self.watched_files = list_watched(*self._lists)
            self.networks, self._domains = map(SessionList, self._lists)
        else:
            self.networks = Networks([item for item in settings.allow_networks if not isinstance(item, str)])
            self._domains = PatternSet.parse(DOMAINS, settings.relay_domains)

    def begin_session(self) -> RelayPolicy:
        """Return a copy of a policy with tables that remembers the look-ups of one session."""
        own = copy.copy(self)
        own.networks, own._domains = map(SessionList, self._lists)
        return own

    def is_known_trusted(self, address: str) -> bool:
        """Return True if a client is in `allow_networks`, as far as that is known without another look-up."""
        networks = self.networks
        return networks.hold(address) if isinstance(networks, Networks) else networks.has_matched(address)

    async def look_up_trust(self, address: str) -> bool:
        """Return True if a client is in the tables of `allow_networks`, and False if they cannot be asked."""
        if not self.has_tables:
            return False
        networks, _ = self._lists
        with contextlib.suppress(LookupFailed):
            return await networks.matches(address)
        return False

    async def is_relay_domain(self, domain: str) -> bool:
        """Return True if a domain is in `relay_domains`. Raises LookupFailed."""
        if not self.has_tables:
            return self._domains.matches(domain)
        _, domains = self._lists
        return await domains.matches(domain)

    async def list_open_settings(self) -> list[str]:
        """Return the names of the settings whose tables match a key that nobody would list. Raises LookupFailed."""
        networks, domains = self._lists
        trials = (
            ("allow_networks", networks, str(IPv4Address(b"\xf0" + secrets.token_bytes(3)))),  # both are reserved
            ("allow_networks", networks, str(IPv6Address(b"\x40" + secrets.token_bytes(15)))),
            ("relay_domains", domains, f"{secrets.token_hex(8)}.invalid"),
        )
        return sorted({name for name, items, key in trials if await items.matches(key)})

    def permits(self, client: Client, recipient: Recipient) -> Reply | None:
        """Return None if the client may send to the recipient, else the refusal. Raises LookupNeeded."""
        if client.user or client.peer_id or self.networks.hold(client.address):
            return None
        local = recipient.address.rpartition("@")[0]
        if not local.isascii():  # a next hop that normalises Unicode may turn a full-width sign into one of these
            unquoted = local.replace('"', "")
            local = unicodedata.normalize("NFKC", unquoted).replace('"', "@")
        if HIDDEN_DESTINATION.intersection(local) or is_look_alike(recipient.domain):
            return self._refusal
        if self._domains.matches(recipient.domain or self._home):
            return None
        return LOOKUP_FAILED if self.has_unfinished_files else self._refusal
