"""Finds the MX hosts of a domain (RFC 5321 section 5.1, RFC 7505).

    DNS answer                                   where mail goes
    MX records                                   to at most `hosts_max` hosts, best first; equal ones are shuffled
    MX records that include this cluster         to the hosts that are preferred to it; if none, it bounces (5.4.6)
    one MX record with the host "." (null MX)    nowhere: it bounces (5.1.10)
    no MX record                                 to the domain itself (implicit MX), if that has an address
    no such domain                               nowhere: it bounces (5.1.2), if the resolver is reliable
    the domain is an alias (CNAME)               to the MX hosts of the name that it points to
    SERVFAIL, a timeout, or a bad signature      nowhere yet: it is retried

Mail for an address literal goes to that address. Hosts with invalid names are left out. `AddressFinder` recognises
members of the cluster by their addresses too. Only `find_exchangers` queries DNS.
"""

import random
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address

from smtp_edge.base.dns.answer import LookupFailed, MxRecord
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.reply import Reply

HOSTS_MAX = 10
NULL_MX = Reply(556, "the domain accepts no mail", "5.1.10")
NO_DOMAIN = Reply(550, "no such domain", "5.1.2")
NO_ADDRESS = Reply(550, "the domain has no MX host and no address", "5.4.4")
NO_HOST = Reply(550, "no MX host of the domain has an address that mail may go to", "5.4.4")
LOOP = Reply(554, "the best MX host of the domain is this host: mail would loop", "5.4.6")
BAD_LITERAL = Reply(550, "bad address literal", "5.1.2")

_HOST = re.compile(r"(?=.{1,253}\Z)[a-z0-9_](?:[a-z0-9_-]{0,62})(?:\.[a-z0-9_](?:[a-z0-9_-]{0,62}))*", re.IGNORECASE)


class NoExchanger(Exception):
    """The domain has no usable MX host. The failure is permanent if `reply` is set, and temporary otherwise."""

    def __init__(self, reason: str, reply: Reply | None = None) -> None:
        super().__init__(reason)
        self.reply = reply


@dataclass(frozen=True, slots=True)
class Exchangers:
    """The hosts that receive mail for a domain, best first."""

    domain: str
    """The domain after following CNAME records."""
    hosts: tuple[str, ...]
    secure: bool = False
    """Whether DNSSEC authenticates the MX records, or their absence."""
    implicit: bool = False
    """Whether the domain has no MX record, so that the domain itself is the only host."""
    literal: bool = False
    """Whether the domain is an address literal such as `[192.0.2.1]`, whose address is then the only host."""
    preferences: Mapping[str, int] = field(default_factory=dict, compare=False)
    """The preference of each host that an MX record names."""
    certain: bool = True
    """False if the resolver may be broken, so that the domain may have MX records after all."""


def order_exchangers(
    records: Sequence[tuple[int, str]],
    domain: str,
    rng: random.Random,
    *,
    own_names: Collection[str] = (),
    hosts_max: int = HOSTS_MAX,
    preferred: Collection[str] = (),
) -> list[str]:
    """Return the host names to try, best first. `own_names` must be in lower case.

    Among hosts of equal preference, those in `preferred` come first.

    Raises NoExchanger for a null MX, if this node is the best MX host, or if no host has a valid name.
    """
    if [host for _, host in records] in (["."], [""]):
        raise NoExchanger("null MX", NULL_MX)
    named = [(preference, host.rstrip(".").lower()) for preference, host in records]
    if not records:
        named = [(0, domain)]
    own_preference = min((preference for preference, host in named if host in own_names), default=None)
    better = [(preference, host) for preference, host in named if own_preference is None or preference < own_preference]
    if not better:
        raise NoExchanger("the best MX host is this host", LOOP)
    usable = {host: preference for preference, host in sorted(better, reverse=True) if _HOST.fullmatch(host)}
    if not usable:
        raise NoExchanger("no MX host has a usable name", NO_HOST)
    return sorted(usable, key=lambda host: (usable[host], host not in preferred, rng.random()))[:hosts_max]


def parse_literal(domain: str) -> str:
    """Return the address in `[192.0.2.1]` or `[IPv6:2001:db8::1]`. Raises NoExchanger for anything else."""
    inner = domain[1:-1]
    try:
        return str(IPv6Address(inner[5:]) if inner[:5].lower() == "ipv6:" else IPv4Address(inner))
    except ValueError:
        raise NoExchanger(f"bad address literal {domain}", BAD_LITERAL) from None


async def find_exchangers(
    domain: str,
    resolver: Resolver,
    rng: random.Random,
    *,
    own_names: Collection[str] = (),
    hosts_max: int = HOSTS_MAX,
    preferred: Collection[str] = (),
) -> Exchangers:
    """Look up the MX hosts of a domain.

    Raises NoExchanger if the domain does not exist or accepts no mail, or if DNS does not answer.
    """
    if domain.startswith("["):
        address = parse_literal(domain)
        if not resolver.permits(address):
            raise NoExchanger(f"mail may not go to {address}", NO_HOST)
        return Exchangers(domain, (address,), literal=True)
    try:
        answer = await resolver.lookup(domain, "MX")
    except LookupFailed as error:
        raise NoExchanger(str(error)) from error
    if not answer.exists:
        raise NoExchanger(f"{domain} does not exist", NO_DOMAIN)
    records = [record for record in answer.records if isinstance(record, MxRecord)]
    hosts = order_exchangers(
        records, answer.canonical, rng, own_names=own_names, hosts_max=hosts_max, preferred=preferred
    )
    preferences = {host.rstrip(".").lower(): preference for preference, host in sorted(records, reverse=True)}
    return Exchangers(
        answer.canonical,
        tuple(hosts),
        answer.secure,
        implicit=not records,
        preferences=preferences,
        certain=answer.certain,
    )
