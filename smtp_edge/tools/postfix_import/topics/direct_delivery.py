"""Translates the settings for delivery to MX hosts.

Postfix can have several transports that deliver directly, but the node has one [mx] section. It gets the settings of
the default transport, and the limits of the others go to the domains that use them.
"""

import re
from collections.abc import Mapping

from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import is_domain
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.topics.client_tls import ClientTls
from smtp_edge.tools.postfix_import.topics.next_hops import Destination, NextHops, describe_source, uses_dns

DOMAIN_LIMITS = ("destination_recipient_limit", "destination_rate_delay", "transport_rate_delay")
"""The endings of the parameters whose limits [mx] cannot set for all domains at once."""


def add_direct_delivery(main: Parameters, hops: NextHops, transports: Mapping[str, str], draft: Draft) -> None:
    """Add [mx], [[tls]] and [[domain]]. `transports` has the keys of `transport_maps` that are delivered directly."""
    if not hops.direct:
        return
    default = Destination.parse(main["default_transport"]).transport
    usual = default if default in hops.direct else next(iter(hops.direct))
    client = hops.direct[usual]
    _add_mx(main, client, hops, usual, draft)
    ClientTls(client, "smtp", draft).add_direct_policies()
    for other in hops.direct.values():
        _report_differences(other, client, usual, draft)
    for key, transport in transports.items():
        limits = hops.describe_limits(hops.direct[transport], transport) if transport != usual else {}
        if limits and is_domain(key) and not key.startswith("."):
            draft.add("domain", f"The limits of the transport {transport}.", {"name": key, **limits})
        elif limits:
            main.miss("transport_maps", f"the limits of {transport} apply only to single domains")


def _report_differences(other: Parameters, usual: Parameters, usual_name: str, draft: Draft) -> None:
    """Report the `-o` options in which a transport differs from the one whose settings [mx] has."""
    if other.service is None:
        return
    for name in other.service.overrides:
        if name != "syslog_name" and other[name] != usual[name]:
            why = f"all direct delivery has the settings of the transport {usual_name}"
            if _may_demand_tls(name, other[name]):
                why += ", so all mail is deferred until [[tls]] has the domains of this one"
                draft.close(name)
            other.miss(name, why)


def _may_demand_tls(name: str, value: str) -> bool:
    """Return True if an `-o` option of a transport may make TLS stricter than it is for other mail."""
    is_policy = re.fullmatch(r"smtp_(enforce_tls|tls_(security_level|policy_maps|\w*protocols|\w*cert_match))", name)
    return bool(is_policy) and value.lower() not in ("", "no", "none", "may")


def _add_mx(main: Parameters, client: Parameters, hops: NextHops, transport: str, draft: Draft) -> None:
    """Add [mx] from the parameters `client` of a transport, and report those that direct delivery cannot follow."""
    limits = hops.describe_limits(client, transport)
    protocols = client.words("inet_protocols")
    port = client["smtp_tcp_port"]
    draft.update(
        "mx",
        **describe_source(client, "smtp"),
        port=int(port) if port.isdecimal() else None,
        family=protocols[0] if protocols in (["ipv4"], ["ipv6"]) else None,
        connections_max=limits.pop("connections_max", None),
        own_names=main.words("proxy_interfaces") or None,
    )
    client.take("smtp_tcp_port inet_protocols proxy_interfaces", "[mx]")
    if limits:
        for name in hops.list_limits(transport, DOMAIN_LIMITS):
            main.miss(name, "for MX hosts, such limits are set for each [[domain]] or [[site]]")
    if not uses_dns(client):
        name = "smtp_dns_support_level" if client["smtp_dns_support_level"] else "disable_dns_lookups"
        client.miss(name, "direct delivery always looks up MX records")
    has_logins = any("user" in host.values for host in draft.select("smart_host"))
    if any(table.entries for table in hops.open_passwords(client, "smtp")) and not has_logins:
        client.miss("smtp_sasl_password_maps", "the node does not log in at MX hosts; add a smart host for each")
